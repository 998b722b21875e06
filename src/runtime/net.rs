//! Binds sockets on machines whose network comes up late, changes or is only partly available.

use std::fs::{self, Permissions};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use socket2::{Domain, SockAddr, Socket, Type};

/// The length of the queue of TCP connections. The kernel may grant less.
const BACKLOG: i32 = 4096;

/// Binds a UDP socket for the setting `key`. An address that no interface has yet is only a warning.
///
/// # Errors
/// Fails if the port is in use or requires privileges.
pub fn bind_udp(key: &str, address: SocketAddr) -> io::Result<UdpSocket> {
    let address = supported(address);
    let socket = new_socket(address, Type::DGRAM)?;
    bind(&socket, key, address)?;
    Ok(socket.into())
}

/// Like [`bind_udp`], for a non-blocking TCP listener.
///
/// # Errors
/// See [`bind_udp`].
pub fn bind_tcp(key: &str, address: SocketAddr) -> io::Result<TcpListener> {
    let address = supported(address);
    let socket = new_socket(address, Type::STREAM)?;
    socket.set_reuse_address(true)?;
    bind(&socket, key, address)?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Replaces `[::]` with `0.0.0.0` on a system without IPv6, so that one setting works everywhere.
fn supported(address: SocketAddr) -> SocketAddr {
    if address.ip() == Ipv6Addr::UNSPECIFIED && new_socket(address, Type::DGRAM).is_err() {
        return (Ipv4Addr::UNSPECIFIED, address.port()).into();
    }
    address
}

fn new_socket(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    if address.is_ipv6() {
        // `[::]` serves IPv4 too, whatever the system's default is.
        socket.set_only_v6(false)?;
    }
    Ok(socket)
}

fn bind(socket: &Socket, key: &str, address: SocketAddr) -> io::Result<()> {
    let bound = socket.bind(&address.into());
    if bound.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable) {
        if address.is_ipv4() {
            socket.set_freebind_v4(true)?;
        } else {
            socket.set_freebind_v6(true)?;
        }
        socket.bind(&address.into())?;
        tracing::warn!(
            "{key}: no local interface has the address {} yet; it will be used once it exists \
             (check `ip address` if it should exist now)",
            address.ip()
        );
        return Ok(());
    }
    bound
}

/// Listens on a Unix socket with this `mode`. It replaces the socket that an earlier process has
/// left at `path`.
///
/// # Errors
/// Fails if another process is listening there, or something else is in the way.
pub fn bind_unix(path: &Path, mode: u32) -> io::Result<UnixListener> {
    let is_socket = path.symlink_metadata().is_ok_and(|found| found.file_type().is_socket());
    if is_socket
        && UnixStream::connect(path).is_err_and(|it| it.kind() == io::ErrorKind::ConnectionRefused)
    {
        fs::remove_file(path)?;
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    // Nobody can connect before the next call, whatever the umask is.
    fs::set_permissions(path, Permissions::from_mode(mode))?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Whether a socket that listens on `own` can send to `to` right now. It cannot if `own` is a
/// loopback address, is of the other IP version, or has been replaced by a new lease.
pub fn can_reach(own: IpAddr, to: SocketAddr) -> bool {
    // Connecting a UDP socket only looks up the route and sends nothing.
    let own = SocketAddr::new(own, 0);
    let attempt = || {
        let socket = new_socket(own, Type::DGRAM)?;
        socket.bind(&own.into())?;
        socket.connect(&to_family_of(own, to).into())
    };
    attempt().is_ok()
}

/// Binds a free port on all addresses, for traffic that [`can_reach`] rules out for the listening
/// socket.
///
/// # Errors
/// Fails if the process is out of descriptors.
pub fn bind_outgoing() -> io::Result<UdpSocket> {
    bind_udp("outgoing socket", (Ipv6Addr::UNSPECIFIED, 0).into())
}

/// Converts `to` to the form that a socket bound to `own` expects.
pub fn to_family_of(own: SocketAddr, to: SocketAddr) -> SocketAddr {
    match to {
        SocketAddr::V4(to) if own.is_ipv6() => (to.ip().to_ipv6_mapped(), to.port()).into(),
        _ => to,
    }
}

/// The inverse of [`to_family_of`].
pub fn canonical(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => (ip, address.port()).into(),
        // This keeps the scope of a link-local address.
        IpAddr::V6(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loopback_socket_reaches_only_loopback_addresses_of_its_ip_version() {
        let reaches = |own: &str, to: &str| can_reach(own.parse().unwrap(), to.parse().unwrap());
        assert!(reaches("127.0.0.1", "127.0.0.2:9"));
        assert!(reaches("0.0.0.0", "127.0.0.2:9"));
        assert!(!reaches("127.0.0.1", "192.0.2.1:9"));
        assert!(!reaches("127.0.0.1", "[::1]:9"));
        assert!(!reaches("192.0.2.1", "127.0.0.1:9"), "no interface has that address");
    }
}

//! Sizes a connection's send buffer to its link.
//!
//! quinn buffers whatever flow control allows, which a slow link needs many seconds for. A hub would
//! hold that much for each of thousands of sites.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use quinn::{Connection, SendStream};
use tokio::io::AsyncWrite;

use super::identity::CONNECTION_WINDOW_BYTES;

/// All that follows a lost packet stays in the buffer until the packet has been sent again.
const CONGESTION_WINDOWS: u64 = 2;
const BYTES_MIN: u64 = 64 << 10;

/// Adjusts the send window before each write. A writer that waits is woken by the acknowledgements
/// that also change the congestion window, so no timer is needed.
pub(super) struct WindowedWriter {
    pub(super) stream: SendStream,
    pub(super) connection: Connection,
}

impl AsyncWrite for WindowedWriter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let window = self.connection.stats().path.cwnd.saturating_mul(CONGESTION_WINDOWS);
        self.connection.set_send_window(window.clamp(BYTES_MIN, CONNECTION_WINDOW_BYTES.into()));
        AsyncWrite::poll_write(Pin::new(&mut self.stream), context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

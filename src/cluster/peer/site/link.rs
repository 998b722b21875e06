//! The connection between a site and its hub, at either end.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quinn::{Connection, RecvStream, SendStream};
use tokio::task::JoinSet;

use super::window::WindowedWriter;
use crate::peer::link::{accept_halves, close, open_halves, received};
use crate::peer::{Closed, Counters, Link, PeerError, Stream, StreamKind};
use kvs_runtime::telemetry::Metrics;

pub(super) struct QuicSiteLink<Peer> {
    pub(super) connection: Connection,
    pub(super) peer: Peer,
    /// The size limit for incoming frames. With the stream limit, it bounds their memory.
    pub(super) frame_bytes_max: usize,
    pub(super) metrics: Arc<Metrics>,
    /// Runs a site's end of the tunnel, if there is one.
    pub(super) _tunnel: JoinSet<()>,
}

impl<Peer> QuicSiteLink<Peer> {
    fn framed(&self, writer: SendStream, reader: RecvStream) -> Stream {
        let writer = WindowedWriter { stream: writer, connection: self.connection.clone() };
        let mut stream = Stream::new(reader, writer, &Counters::new(&self.metrics, "site"));
        stream.bytes_max = self.frame_bytes_max;
        stream
    }
}

impl<Peer: Send + Sync + 'static> Link<Peer> for QuicSiteLink<Peer> {
    fn peer(&self) -> &Peer {
        &self.peer
    }

    fn open(&self, kind: StreamKind) -> BoxFuture<'_, Result<Stream, PeerError>> {
        Box::pin(async move {
            let (mut writer, reader) = open_halves(&self.connection).await?;
            // Streams are accepted in order, so one without a kind would hold up the next. If this
            // fails, so does the first frame.
            let _ = writer.write_all(&[kind.code()]).await;
            Ok(self.framed(writer, reader))
        })
    }

    fn accept(&self) -> BoxFuture<'_, Result<(StreamKind, Stream), Closed>> {
        Box::pin(async move {
            loop {
                let (writer, mut reader) = accept_halves(&self.connection).await?;
                // A site that withholds this byte only holds up its own streams.
                let mut code = [0];
                if reader.read_exact(&mut code).await.is_ok()
                    && let Some(kind) = StreamKind::from_code(code[0])
                {
                    return Ok((kind, self.framed(writer, reader)));
                }
            }
        })
    }

    fn close(&self, why: Closed) {
        close(&self.connection, why);
    }

    fn received(&self) -> u64 {
        received(&self.connection)
    }

    fn round_trip(&self) -> Duration {
        self.connection.rtt()
    }
}

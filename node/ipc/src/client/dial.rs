//! Transports for the client.

use std::{fmt, future::Future, io, path::PathBuf, pin::Pin, sync::Mutex};

use tokio::io::{AsyncRead, AsyncWrite};

use crate::serve::{Peer, Server};

/// A transport: a Unix socket, a pipe, a `tokio::io::duplex`.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A future that resolves to a transport.
pub type Dialling<'a> = Pin<Box<dyn Future<Output = io::Result<Box<dyn Io>>> + Send + 'a>>;

/// A future that resolves to a Unix socket.
pub type DiallingSocket<'a> =
    Pin<Box<dyn Future<Output = io::Result<tokio::net::UnixStream>> + Send + 'a>>;

/// Opens transports to one node.
pub trait Dial: Send + Sync + fmt::Debug {
    /// Makes one connection attempt.
    fn dial(&self) -> Dialling<'_>;

    /// Describes the endpoint for error messages.
    fn name(&self) -> String;

    /// Like [`Dial::dial`], if the transport is a Unix socket. A tunnel over it gives access to the
    /// socket itself.
    fn dial_socket(&self) -> Option<DiallingSocket<'_>> {
        None
    }
}

/// Unix sockets, tried in order: the user's node before the system's.
#[derive(Clone, Debug)]
pub struct Paths {
    paths: Vec<PathBuf>,
}

impl Paths {
    /// Tries `paths` in this order.
    pub fn new(paths: Vec<PathBuf>) -> Self {
        Self { paths }
    }

    async fn connect(&self) -> io::Result<tokio::net::UnixStream> {
        let mut last = io::Error::new(io::ErrorKind::NotFound, "no path to try");
        for path in &self.paths {
            match tokio::net::UnixStream::connect(path).await {
                Ok(stream) => return Ok(stream),
                Err(error) => last = error,
            }
        }
        Err(last)
    }
}

impl Dial for Paths {
    fn dial(&self) -> Dialling<'_> {
        Box::pin(async move { Ok(Box::new(self.connect().await?) as Box<dyn Io>) })
    }

    fn dial_socket(&self) -> Option<DiallingSocket<'_>> {
        Some(Box::pin(self.connect()))
    }

    fn name(&self) -> String {
        let names: Vec<_> = self
            .paths
            .iter()
            .map(|path| path.display().to_string())
            .collect();
        names.join(", ")
    }
}

/// Connects to a node in the same process through an in-memory pipe.
#[derive(Clone, Debug)]
pub struct Local {
    server: Server,
    peer: Peer,
}

impl Local {
    /// Buffer size in each direction, in bytes.
    const PIPE: usize = 64 << 10;

    /// Dials `server` as `peer`. Call it within a tokio runtime.
    pub fn new(server: Server, peer: Peer) -> Self {
        Self { server, peer }
    }
}

impl Dial for Local {
    fn dial(&self) -> Dialling<'_> {
        let (ours, theirs) = tokio::io::duplex(Self::PIPE);
        let Self { server, peer } = self.clone();
        tokio::spawn(async move { server.serve(theirs, peer).await });
        Box::pin(async move { Ok(Box::new(ours) as Box<dyn Io>) })
    }

    fn name(&self) -> String {
        "the node in this process".to_owned()
    }
}

/// A transport that is already open and can be used once.
pub(super) struct Once(Mutex<Option<Box<dyn Io>>>);

impl Once {
    pub(super) fn new(io: impl Io + 'static) -> Self {
        Self(Mutex::new(Some(Box::new(io))))
    }
}

impl fmt::Debug for Once {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Once")
    }
}

impl Dial for Once {
    fn dial(&self) -> Dialling<'_> {
        let io = self.0.lock().expect("no holder of this lock panics").take();
        let gone = || io::Error::new(io::ErrorKind::NotConnected, "the transport was closed");
        Box::pin(async move { io.ok_or_else(gone) })
    }

    fn name(&self) -> String {
        "the given transport".to_owned()
    }
}

//! `forward APP -`: one connection on standard input and output, as for ssh's `ProxyCommand`.

use std::io::{self, IsTerminal};

use opus_ipc::{
    message::TunnelOpen,
    tunnel::{Tunnel, TunnelReader, TunnelWriter},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    task::spawn_blocking,
};

use super::{opener::Opener, report::describe};
use crate::{
    exit::Failure,
    sys::{
        Errno,
        stdio::{close_output, read_input, write_output},
    },
};

/// Buffer of each direction, bytes.
const BUFFER: usize = 256 << 10;

/// The cause of an end before both directions have finished.
enum EarlyEnd {
    Cut(io::Error),
    Local(io::Error),
    /// The reader of the output has left, or the server has closed on a user at a terminal.
    Done,
}

/// Carries the connection until both directions have ended. Errors: it was refused or cut.
pub(super) async fn serve(opener: &Opener, target: &TunnelOpen) -> Result<(), Failure> {
    // With an address, the client keeps its replica, and ssh sees the same host key each time.
    let client = ([127, 0, 0, 1], 0).into();
    let (tunnel, mut far) = opener.open(target, Some(client)).await?;
    let message = match opener.follow(&mut far, exchange(tunnel)).await {
        Ok(None) => return Ok(()),
        Ok(Some(error)) => format!("cannot use standard input or output: {error}"),
        Err(why) => {
            opener.reporter.cut(target, "-", &far.peer, &why);
            format!("the connection to {} was cut: {why}", describe(target))
        }
    };
    Err(Failure::failed(message))
}

/// Returns the error of standard input or output, if any. Errors: the tunnel was cut.
async fn exchange(tunnel: Tunnel) -> io::Result<Option<io::Error>> {
    let (reader, writer) = tunnel.split();
    let sent = async {
        match send(writer).await {
            // The bytes that arrived before the cut still belong in the output.
            Err(EarlyEnd::Cut(error)) => Ok(Err(error)),
            sent => sent.map(Ok),
        }
    };
    match tokio::try_join!(sent, receive(reader)) {
        Ok((Ok(()), ())) | Err(EarlyEnd::Done) => Ok(None),
        Ok((Err(error), ())) | Err(EarlyEnd::Cut(error)) => Err(error),
        Err(EarlyEnd::Local(error)) => Ok(Some(error)),
    }
}

async fn send(mut tunnel: TunnelWriter) -> Result<(), EarlyEnd> {
    let mut buffer = Vec::with_capacity(BUFFER);
    loop {
        buffer = on_thread(buffer, read_input).await?;
        if buffer.is_empty() {
            return tunnel.shutdown().await.map_err(EarlyEnd::Cut);
        }
        tunnel.write_all(&buffer).await.map_err(EarlyEnd::Cut)?;
    }
}

async fn receive(mut tunnel: TunnelReader) -> Result<(), EarlyEnd> {
    let mut buffer = Vec::with_capacity(BUFFER);
    while tunnel.read_buf(&mut buffer).await.map_err(EarlyEnd::Cut)? > 0 {
        buffer = on_thread(buffer, write_output).await?;
    }
    if io::stdin().is_terminal() {
        return Err(EarlyEnd::Done);
    }
    close_output().map_err(EarlyEnd::Local)
}

async fn on_thread(
    mut buffer: Vec<u8>,
    call: fn(&mut Vec<u8>) -> Result<(), Errno>,
) -> Result<Vec<u8>, EarlyEnd> {
    match spawn_blocking(move || call(&mut buffer).map(|()| buffer)).await {
        Ok(Ok(buffer)) => Ok(buffer),
        Ok(Err(Errno::PIPE | Errno::CONNRESET)) => Err(EarlyEnd::Done),
        Ok(Err(error)) => Err(EarlyEnd::Local(error.into())),
        Err(error) => Err(EarlyEnd::Local(error.into())),
    }
}

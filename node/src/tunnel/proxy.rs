//! Copies bytes between a client and a program until both directions have closed.

use std::{
    io,
    pin::pin,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split},
    time::{Instant, timeout},
};

/// Timeout for a connection without traffic in either direction.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Write timeout after a half-close. A tunnel does not report a vanished client in that state.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const BUFFER: usize = 16 << 10;

/// State that both directions share.
struct Activity {
    /// When either side last sent data.
    last_data: Mutex<Instant>,
    /// Whether one side has closed its direction.
    is_half_closed: AtomicBool,
}

/// Forwards data and half-closes in both directions.
pub(crate) async fn proxy(
    client: impl AsyncRead + AsyncWrite,
    program: impl AsyncRead + AsyncWrite,
) -> io::Result<()> {
    let activity = Activity {
        last_data: Mutex::new(Instant::now()),
        is_half_closed: AtomicBool::new(false),
    };
    let (from_client, to_client) = split(client);
    let (from_program, to_program) = split(program);
    tokio::try_join!(
        copy(from_client, to_program, &activity),
        copy(from_program, to_client, &activity)
    )?;
    Ok(())
}

/// Copies one direction until it closes.
async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    activity: &Activity,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER];
    loop {
        let Ok(read) = timeout(IDLE_TIMEOUT, from.read(&mut buffer)).await else {
            let last = *activity
                .last_data
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            if last.elapsed() >= IDLE_TIMEOUT {
                return Err(io::ErrorKind::TimedOut.into());
            }
            continue;
        };
        let read = read?;
        if read == 0 {
            activity.is_half_closed.store(true, Relaxed);
            return to.shutdown().await;
        }
        *activity
            .last_data
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = Instant::now();
        write(&mut to, &buffer[..read], activity).await?;
    }
}

/// Writes all of `bytes`. Errors: the receiver has stalled.
async fn write(
    to: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
    activity: &Activity,
) -> io::Result<()> {
    let started = Instant::now();
    let mut written = pin!(to.write_all(bytes));
    loop {
        if let Ok(written) = timeout(STALL_TIMEOUT, &mut written).await {
            return written;
        }
        if activity.is_half_closed.load(Relaxed) || started.elapsed() >= IDLE_TIMEOUT {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{DuplexStream, duplex};

    use super::*;

    /// Returns a client, a program, and the proxy task between them.
    fn between() -> (
        DuplexStream,
        DuplexStream,
        tokio::task::JoinHandle<io::Result<()>>,
    ) {
        let ((client, near), (far, program)) = (duplex(1 << 10), duplex(1 << 10));
        (client, program, crate::task::spawn(proxy(near, far)))
    }

    #[tokio::test(start_paused = true)]
    async fn forwards_the_reply_after_a_half_close() {
        let (mut client, mut program, task) = between();
        client.write_all(b"question").await.unwrap();
        client.shutdown().await.unwrap();
        let mut received = String::new();
        program.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "question");
        tokio::time::sleep(IDLE_TIMEOUT / 2).await;
        program.write_all(b"answer").await.unwrap();
        drop(program);
        received.clear();
        client.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "answer");
        task.await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_client_times_out_sooner_after_half_close() {
        for (ends, limit) in [
            (true, 2 * STALL_TIMEOUT),
            (false, IDLE_TIMEOUT + STALL_TIMEOUT),
        ] {
            let (mut client, mut program, task) = between();
            let started = Instant::now();
            if ends {
                client.shutdown().await.unwrap();
            }
            crate::task::spawn(
                async move { while program.write_all(&[1; 1 << 10]).await.is_ok() {} },
            );
            assert!(task.await.unwrap().is_err());
            let took = started.elapsed();
            assert!(limit / 2 <= took && took <= limit, "{ends}: {took:?}");
            drop(client);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn closes_idle_connection() {
        let (_client, _program, task) = between();
        let started = Instant::now();
        assert!(task.await.unwrap().is_err());
        assert!(started.elapsed() <= 2 * IDLE_TIMEOUT);
    }
}

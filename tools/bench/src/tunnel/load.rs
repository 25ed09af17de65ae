//! The server and its clients. They use blocking calls, which leave most time to the tunnels.

use std::{
    io::{self, Read, Write},
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
    thread,
    time::Duration,
};

use anyhow::ensure;
use tokio::time::Instant;

/// The results of [`measure`].
pub(super) const FIGURES: [&str; 4] = [
    "download, MB/s",
    "upload, MB/s",
    "connections/s, 1 client",
    "connections/s, 8 clients",
];
const CLIENTS: usize = 8;

/// Connections per measurement. Each occupies a port for a minute after its end.
const CONNECTIONS_MAX: usize = 2_000;
const BUFFER_BYTES: usize = 256 << 10;
/// Detects a tunnel that hangs.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The first byte of a connection, which the server repeats.
const DOWNLOAD: u8 = b'd';
const UPLOAD: u8 = b'u';
const PING: u8 = b'p';

/// Starts the server, which runs until the process ends, and returns its port.
pub(super) fn serve() -> io::Result<u16> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    for _ in 0..2 * CLIENTS {
        let listener = listener.try_clone()?;
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // The client reports failures.
                drop(answer(stream));
            }
        });
    }
    Ok(listener.local_addr()?.port())
}

fn answer(mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut request = [0];
    stream.read_exact(&mut request)?;
    stream.write_all(&request)?;
    match request[0] {
        DOWNLOAD => send(&mut stream, Duration::MAX).map(drop),
        UPLOAD => {
            let bytes = receive(&mut stream, Duration::MAX)?;
            stream.write_all(&bytes.to_be_bytes())
        }
        _ => Ok(()),
    }
}

/// Measures each of [`FIGURES`] for up to `period`, through the tunnel at `port`.
pub(super) fn measure(port: u16, period: Duration) -> anyhow::Result<[f64; FIGURES.len()]> {
    Ok([
        per_second(|| download(port, period))? / 1e6,
        per_second(|| upload(port, period))? / 1e6,
        per_second(|| connections(port, period, 1))?,
        per_second(|| connections(port, period, CLIENTS))?,
    ])
}

/// Exchanges one byte on a new connection.
pub(super) fn ping(port: u16) -> io::Result<()> {
    request(port, PING).map(drop)
}

fn per_second(count: impl FnOnce() -> anyhow::Result<usize>) -> anyhow::Result<f64> {
    let begun = Instant::now();
    Ok(count()? as f64 / begun.elapsed().as_secs_f64())
}

fn download(port: u16, period: Duration) -> anyhow::Result<usize> {
    let begun = Instant::now();
    let bytes = receive(&mut request(port, DOWNLOAD)?, period)?;
    ensure!(begun.elapsed() >= period, "the download ended early");
    Ok(bytes)
}

fn upload(port: u16, period: Duration) -> anyhow::Result<usize> {
    let mut stream = request(port, UPLOAD)?;
    let bytes = send(&mut stream, period)?;
    stream.shutdown(Shutdown::Write)?;
    let mut confirmed = [0; size_of::<usize>()];
    stream.read_exact(&mut confirmed)?;
    ensure!(confirmed == bytes.to_be_bytes(), "the upload lost bytes");
    Ok(bytes)
}

fn connections(port: u16, period: Duration, clients: usize) -> anyhow::Result<usize> {
    let begun = Instant::now();
    let client = move || {
        let mut count = 0;
        while count < CONNECTIONS_MAX / clients && begun.elapsed() < period {
            ping(port)?;
            count += 1;
        }
        anyhow::Ok(count)
    };
    let threads: Vec<_> = (0..clients).map(|_| thread::spawn(client)).collect();
    threads
        .into_iter()
        .map(|it| it.join().expect("a client does not panic"))
        .sum()
}

fn request(port: u16, kind: u8) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(&[kind])?;
    stream.read_exact(&mut [0])?;
    Ok(stream)
}

fn send(stream: &mut TcpStream, period: Duration) -> io::Result<usize> {
    let begun = Instant::now();
    let buffer = vec![1; BUFFER_BYTES];
    let mut bytes = 0;
    while begun.elapsed() < period {
        bytes += stream.write(&buffer)?;
    }
    Ok(bytes)
}

fn receive(stream: &mut TcpStream, period: Duration) -> io::Result<usize> {
    let begun = Instant::now();
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut bytes = 0;
    while begun.elapsed() < period
        && let length @ 1.. = stream.read(&mut buffer)?
    {
        bytes += length;
    }
    Ok(bytes)
}

//! Steady streams of datagrams through `bridge` or another program, and the delay of each datagram.

use std::{
    net::Ipv4Addr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::Context;
use opus_harness::{poll_for, scaled};
use tokio::{
    net::UdpSocket,
    time::{Instant, interval, sleep},
};

use crate::{Bed, bed::PATIENCE};

/// Seven packets of MPEG-TS.
const DATAGRAM_BYTES: usize = 1_316;

/// The stream leaves in a burst at this interval.
const TICK: Duration = Duration::from_millis(10);

/// The ends of a stream. It enters at `port` on one host, and leaves at the same port on the other.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamEnds<'a> {
    pub(crate) from: &'a str,
    pub(crate) to: &'a str,
    pub(crate) port: u16,
}

/// A stream that runs until the case ends.
#[derive(Clone, Debug, Default)]
pub(crate) struct DatagramStream(Arc<Mutex<Vec<SentDatagram>>>);

/// The fate of the datagrams of one period.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Punctuality {
    pub(crate) percent: f64,
    pub(crate) median: Duration,
    /// From the start of the period to the last datagram that was late or lost.
    pub(crate) last_miss: Duration,
}

#[derive(Clone, Copy, Debug)]
struct SentDatagram {
    at: Instant,
    delay: Duration,
}

impl Bed {
    /// Runs both ends of a `bridge` until the case ends.
    pub(crate) async fn bridge(
        &self,
        ends: StreamEnds<'_>,
        deadline: Duration,
    ) -> anyhow::Result<()> {
        let (app, port) = (format!("to-{}", ends.to), ends.port);
        let input = format!(
            "bridge {app} --in udp://127.0.0.1:{port} --within {}",
            deadline.as_millis()
        );
        self.client(ends.from, &input)?
            .kill_on_drop(false)
            .spawn()?;

        self.learns(ends.to, &app).await?;
        self.client(
            ends.to,
            &format!("bridge {app} --out udp://127.0.0.1:{port}"),
        )?
        .kill_on_drop(false)
        .spawn()?;

        Ok(())
    }

    /// Starts a stream of about `mbit_per_s`, and waits for its first datagram.
    pub(crate) async fn datagram_stream(
        &self,
        ends: StreamEnds<'_>,
        mbit_per_s: u32,
    ) -> anyhow::Result<DatagramStream> {
        let stream = DatagramStream::default();
        tokio::spawn(stream.clone().receive(self.udp_socket(ends.to, ends.port)?));
        tokio::spawn(
            stream
                .clone()
                .send(self.udp_socket(ends.from, 0)?, ends.port, mbit_per_s),
        );

        let first =
            async || stream.with(|all| all.iter().position(|sent| sent.delay < Duration::MAX));
        poll_for(scaled(PATIENCE), first)
            .await
            .with_context(|| format!("nothing arrives at {}", ends.to))?;

        Ok(stream)
    }
}

impl DatagramStream {
    /// Judges the datagrams of the next `period`.
    pub(crate) async fn watch(&self, period: Duration, deadline: Duration) -> Punctuality {
        let begun = Instant::now();
        sleep(period + deadline).await;

        let mut sent = self.with(|all| all.clone());
        sent.retain(|sent| (begun..begun + period).contains(&sent.at));
        let last_miss = sent
            .iter()
            .rfind(|sent| sent.delay > deadline)
            .map_or(Duration::ZERO, |sent| sent.at - begun);

        sent.sort_by_key(|sent| sent.delay);
        let in_time = sent.partition_point(|sent| sent.delay <= deadline);
        Punctuality {
            percent: 100.0 * in_time as f64 / sent.len() as f64,
            median: sent[in_time / 2].delay,
            last_miss,
        }
    }

    async fn send(self, socket: UdpSocket, port: u16, per_tick: u32) -> std::io::Result<()> {
        let mut ticks = interval(TICK);
        let mut datagram = [0; DATAGRAM_BYTES];

        loop {
            ticks.tick().await;
            for _ in 0..per_tick {
                let number = self.with(|all| {
                    all.push(SentDatagram {
                        at: Instant::now(),
                        delay: Duration::MAX,
                    });
                    all.len() - 1
                });

                datagram[..size_of::<usize>()].copy_from_slice(&number.to_be_bytes());
                socket
                    .send_to(&datagram, (Ipv4Addr::LOCALHOST, port))
                    .await?;
            }
        }
    }

    async fn receive(self, socket: UdpSocket) -> std::io::Result<()> {
        // All datagrams behind a repaired one arrive at once.
        rustix::net::sockopt::set_socket_recv_buffer_size(&socket, 4 << 20)?;
        let mut number = [0; size_of::<usize>()];

        loop {
            socket.recv(&mut number).await?;
            self.with(|all| {
                if let Some(sent) = all.get_mut(usize::from_be_bytes(number)) {
                    sent.delay = sent.at.elapsed();
                }
            });
        }
    }

    fn with<T>(&self, call: impl FnOnce(&mut Vec<SentDatagram>) -> T) -> T {
        call(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

//! The programs of a chaos run. They record what they observe, and judge nothing.

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use opus_chaos::{App, ConnectionEvent, FrameId, Observation};
use opus_core::Time;
use opus_ipc::{
    client::{Batch, Client, Receiver, Sender, Warning, retry},
    message::{AppList, As, AttachParams, NodeStatus, Port, Proto, TunnelOpen},
    tunnel::Tunnel,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};

use super::name_of;

/// Time between two frames of a sender. A low rate keeps a run cheap.
const FRAME_INTERVAL: Duration = Duration::from_millis(400);
/// Pause between two requests of a client, and between two polls of a node.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a request or a poll.
const REQUEST_LIMIT: Duration = Duration::from_secs(5);
/// Time that a program waits for its node. No fault lasts that long.
const PATIENCE: Duration = Duration::from_secs(120);
/// The request of a client, which a replica echoes.
const GREETING: &[u8] = b"hello";

/// The history of a run, and its clock. Clones share both.
#[derive(Clone, Debug)]
pub(super) struct Recorder {
    begun: Instant,
    history: Arc<Mutex<Vec<(Time, Observation)>>>,
}

impl Recorder {
    pub(super) fn new() -> Self {
        Self {
            begun: Instant::now(),
            history: Arc::default(),
        }
    }

    pub(super) fn record(&self, record: Observation) {
        // The time is read under the lock, which keeps the history ordered.
        self.history().push((self.now(), record));
    }

    pub(super) fn now(&self) -> Time {
        Time::ZERO + self.begun.elapsed()
    }

    pub(super) fn history(&self) -> MutexGuard<'_, Vec<(Time, Observation)>> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// When the senders of the complete class send.
#[derive(Clone, Copy, Debug)]
pub(super) enum SenderPace {
    Steady,
    /// About every second restart of its node silences a sender, so that no frame reveals a gap.
    UntilRestart,
    Silent,
}

/// A program at a node. Each of its roles runs until it fails.
#[derive(Debug)]
pub(super) struct WorkloadProgram {
    pub(super) node: usize,
    pub(super) client: Client,
    pub(super) recorder: Recorder,
}

impl WorkloadProgram {
    /// Sends numbered frames at a fixed rate, while `pace` allows it.
    pub(super) async fn send(
        self,
        app: App,
        pace: Option<watch::Receiver<SenderPace>>,
    ) -> anyhow::Result<()> {
        let frame = |number| FrameId {
            app,
            sender: self.node,
            number,
        };
        let params = AttachParams::new(name_of(app), As::Source);
        let mut sender = Sender::attach(self.client, params, 0).await?;
        let mut ticks = interval(FRAME_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut is_silenced = false;
        let mut is_admitted = false;
        loop {
            let mut step = tokio::select! {
                step = sender.progress() => {
                    // A group holds the two calls in flight until its root has listed the sender.
                    // Their deadline counts from then on.
                    if pace.is_none() && step.is_ok() && !is_admitted {
                        is_admitted = true;
                        let sent = sender.totals().frames;
                        for number in sent.saturating_sub(2)..sent {
                            self.recorder.record(Observation::Sent(frame(number)));
                        }
                    }
                    step
                }
                _ = ticks.tick(), if sender.has_room() => {
                    match pace.as_ref().map_or(SenderPace::Steady, |it| *it.borrow()) {
                        SenderPace::Silent => continue,
                        SenderPace::UntilRestart if is_silenced => continue,
                        SenderPace::Steady | SenderPace::UntilRestart => {}
                    }
                    let next = frame(sender.totals().frames);
                    self.recorder.record(Observation::Sent(next));
                    sender.send(Batch::of_bytes(next.payload().as_bytes(), false)).await
                }
            };
            while let Err(error) = step {
                sender.reattach(error).await?;
                is_admitted = false;
                let before = sender.totals();
                is_silenced |= before.frames.is_multiple_of(2);
                step = sender.resend().await.map(drop);
                let resent = sender.totals().resent - before.resent;
                for number in before.frames - resent..before.frames {
                    self.recorder.record(Observation::Sent(frame(number)));
                }
            }
        }
    }

    /// Receives the frames of all senders.
    pub(super) async fn receive(self, app: App) -> anyhow::Result<()> {
        let (node, params) = (self.node, AttachParams::new(name_of(app), As::Sink));
        let attach = || Receiver::attach(self.client.clone(), params.clone(), 0);
        let mut receiver = retry(PATIENCE, attach).await?;
        self.recorder.record(Observation::Attached { app, node });
        loop {
            let arrival = receiver.next().await?;
            let frame = arrival.message.map(|it| FrameId::parse(&it.data));
            let sender = frame.flatten().map(|frame| frame.sender);
            for warning in arrival.warnings {
                if warning == Warning::Unconfirmed {
                    self.recorder.record(Observation::Unconfirmed { app, node });
                } else if !matches!(warning, Warning::Restarted(_)) {
                    self.recorder.record(Observation::Gap { app, node, sender });
                }
            }
            if let Some(frame) = frame {
                self.recorder
                    .record(Observation::Received { app, node, frame });
            }
        }
    }

    /// Answers each client of the service.
    pub(super) async fn serve(self, listener: TcpListener) -> anyhow::Result<()> {
        let mut params = AttachParams::new(name_of(App::Service), As::Replica);
        let (proto, port) = (Proto::Tcp, listener.local_addr()?.port());
        params.ports.push(Port { proto, port }.into());
        let replica = self.client.attach_with(params).await?;
        loop {
            tokio::select! {
                accepted = listener.accept() => drop(tokio::spawn(echo(accepted?.0, self.node))),
                () = self.client.lost() => drop(retry(PATIENCE, || replica.reattach()).await?),
            }
        }
    }

    /// Sends short requests to any replica, through a tunnel.
    #[expect(clippy::infinite_loop, reason = "the run aborts it")]
    pub(super) async fn request(self) -> anyhow::Result<()> {
        let node = self.node;
        loop {
            let request = async {
                let (_, mut tunnel) = self.open().await.ok()?;
                tunnel.write_all(GREETING).await.ok()?;
                tunnel.shutdown().await.ok()?;
                let mut reply = Vec::new();
                tunnel.read_to_end(&mut reply).await.ok()?;
                Some(reply)
            };
            let reply = timeout(REQUEST_LIMIT, request).await.ok().flatten();
            let is_served = reply.is_some_and(|reply| reply == GREETING);
            self.recorder
                .record(Observation::Request { node, is_served });
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Holds a connection to any replica, and opens another when it ends.
    #[expect(clippy::infinite_loop, reason = "the run aborts it")]
    pub(super) async fn hold(self) -> anyhow::Result<()> {
        loop {
            self.record_connection(ConnectionEvent::Requested);
            if let Ok(Ok((replica, tunnel))) = timeout(REQUEST_LIMIT, self.open()).await {
                self.record_connection(ConnectionEvent::Opened(replica));
                let end = self.exchange_lines(tunnel).await;
                self.record_connection(
                    end.map_or(ConnectionEvent::Reset, |()| ConnectionEvent::Closed),
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends numbered lines at a fixed rate, even while none return, until the connection ends.
    async fn exchange_lines(&self, tunnel: Tunnel) -> io::Result<()> {
        let (reader, mut writer) = tunnel.split();
        let mut lines = BufReader::new(reader).split(b'\n');
        let mut next = FrameId {
            app: App::Service,
            sender: self.node,
            number: 0,
        };
        let mut ticks = interval(FRAME_INTERVAL);
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    writer.write_all((next.payload() + "\n").as_bytes()).await?;
                    writer.flush().await?;
                    next.number += 1;
                }
                line = lines.next_segment() => {
                    let Some(line) = line? else { return Ok(()) };
                    let own = FrameId::parse(&line).filter(|it| it.sender == self.node);
                    self.record_connection(ConnectionEvent::Echoed(own.map(|it| it.number)));
                }
            }
        }
    }

    /// Opens a tunnel, and returns it with the node of its replica.
    async fn open(&self) -> anyhow::Result<(usize, Tunnel)> {
        let params = TunnelOpen {
            app: name_of(App::Service),
            port: None,
            proto: None,
        };
        let (_, mut tunnel) = self.client.tunnel(&params).await?;
        Ok((tunnel.read_u64().await?.try_into()?, tunnel))
    }

    fn record_connection(&self, event: ConnectionEvent) {
        self.recorder
            .record(Observation::Connection(self.node, event));
    }

    /// Polls the node for the size of the network and the versions of the specs.
    #[expect(clippy::infinite_loop, reason = "the run aborts it")]
    pub(super) async fn observe(self) -> anyhow::Result<()> {
        let mut versions = [0; App::ALL.len()];
        loop {
            // A node that does not answer leaves no records, which the checker notices.
            drop(timeout(REQUEST_LIMIT, self.poll(&mut versions)).await);
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn poll(&self, versions: &mut [u64]) -> anyhow::Result<()> {
        let node = self.node;
        let status = self.client.call(&NodeStatus {}).await?;
        let count = status.nodes.map_or(0, |nodes| nodes.count).try_into()?;
        self.recorder.record(Observation::Count { node, count });
        let (after, max) = (None, None);
        let lines = self.client.call(&AppList { after, max }).await?;
        for (app, previous) in App::ALL.into_iter().zip(versions) {
            let name = name_of(app);
            let line = lines.iter().find(|line| line.app == name);
            let version = line.map_or(0, |line| line.version);
            // A node stores a spec within a second of learning it, so a crash may undo an increase
            // until the next poll.
            if version <= std::mem::replace(previous, version) {
                self.recorder
                    .record(Observation::Version { app, node, version });
            }
        }
        Ok(())
    }
}

/// Sends the number of the replica's node, and then echoes.
async fn echo(mut stream: TcpStream, node: usize) -> io::Result<u64> {
    // The kernel's timers do not follow the lab's clock.
    stream.set_nodelay(true)?;
    stream.write_u64(node as u64).await?;
    let (mut reader, mut writer) = stream.split();
    tokio::io::copy(&mut reader, &mut writer).await
}

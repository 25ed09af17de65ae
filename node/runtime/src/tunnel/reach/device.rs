//! Drives the [`Translator`] on the TUN device, and gives its flows to the tunnels.

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, stream};
use opus_core::{NodeId, Time};
use opus_places::{Claimant, Door};
use opus_reach::{DeviceEvent, Echo, FRAME_BYTES_MAX, FlowId, Protocol, Rejection, Translator};
use opus_site::routes::Unreached;
use opus_swarm::Clock;
use opus_transport::task::{lock, spawn};
use tokio::{
    net::TcpStream,
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    task::coop,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{HostRequest, client::CONNECT_TIMEOUT};
use crate::{
    permits::PermitScope,
    sys::device::{DeviceFile, begin_connect},
    tunnel::{
        ClientPermit, Reached, Tunnels, counter,
        datagrams::Datagrams,
        end::{End, cut},
        proxy::proxy,
        socket::prepare,
    },
};

/// Datagrams that wait in one flow. Overflow: further ones are dropped.
const QUEUED_MAX: usize = 256;
/// The same for the bytes of all waiting datagrams and echoes, and what each costs besides.
const QUEUED_BYTES_MAX: usize = 8 << 20;
const DATAGRAM_COST: usize = 128;
const ECHO_COST: usize = 16 << 10;
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);
/// Time for the resets of all sockets to pass the device, before it is closed.
const RESET_TIME: Duration = Duration::from_millis(200);
/// The kernel answers a probe at once, so this covers only the wait for the device's reader.
const PROBE_CHECKS: [Duration; 3] = [
    Duration::from_millis(2),
    Duration::from_millis(20),
    Duration::from_millis(200),
];
/// With an address, the clients of this machine keep their replica.
const CLIENT: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0));

type Queued = (Bytes, OwnedSemaphorePermit);

#[derive(Debug)]
pub(super) struct Device {
    file: DeviceFile,
    clock: Clock,
    flows: Mutex<DeviceFlows>,
    room: Arc<Semaphore>,
    ended: CancellationToken,
}

#[derive(Debug)]
struct DeviceFlows {
    translator: Translator,
    /// One for each of its UDP flows.
    queues: BTreeMap<FlowId, mpsc::Sender<Queued>>,
}

/// Releases a flow when it is dropped.
#[derive(Debug)]
pub(super) struct DeviceFlow {
    device: Arc<Device>,
    id: FlowId,
}

/// Ends the device's connections when it is dropped.
struct InstalledDevice<'a>(&'a Tunnels);

impl Drop for InstalledDevice<'_> {
    fn drop(&mut self) {
        if let Some(device) = lock(&self.0.reach_state().device).take() {
            device.ended.cancel();
        }
    }
}

impl Tunnels {
    /// Serves the device until `end`, and then resets its connections.
    ///
    /// Errors: it is gone, or the node has one already.
    pub async fn run_device(&self, file: DeviceFile, end: impl Future) -> io::Result<()> {
        let flows = DeviceFlows {
            translator: Translator::new(self.own_address(), self.block().mirror()),
            queues: BTreeMap::new(),
        };
        let device = Arc::new(Device {
            file,
            clock: self.handle.clock(),
            flows: flows.into(),
            room: Semaphore::new(QUEUED_BYTES_MAX).into(),
            ended: CancellationToken::new(),
        });
        match &mut *lock(&self.reach_state().device) {
            Some(_) => return Err(io::ErrorKind::AlreadyExists.into()),
            free => *free = Some(Arc::clone(&device)),
        }
        let installed = InstalledDevice(self);

        let lifetime = async {
            let mut end = std::pin::pin!(end);
            while timeout(EXPIRY_INTERVAL, &mut end).await.is_err() {
                device.with(|flows, now| flows.translator.expire(now));
            }
            drop(installed);
            sleep(RESET_TIME).await;
        };
        tokio::select! {
            ended = self.read_frames(&device) => ended,
            () = lifetime => Ok(()),
        }
    }

    /// Returns those of these listening TCP ports that do not answer the clients of `machine`.
    pub async fn blocked_ports(&self, ports: &[(NodeId, u16)]) -> Vec<u16> {
        let Some(device) = self.device() else {
            return Vec::new();
        };
        let mut silent = Vec::new();
        for &(machine, port) in ports {
            let client = self.address_of(machine).await;
            let id = device.with(|flows, now| flows.translator.probe(now, client?, port));
            silent.extend(id.map(|id| (port, device.flow(id))));
        }

        for pause in PROBE_CHECKS {
            if !silent.is_empty() {
                sleep(pause).await;
            }
            silent.retain(|(_, flow)| !device.with(|it, _| it.translator.is_answered(flow.id)));
        }
        silent.into_iter().map(|(port, _)| port).collect()
    }

    async fn read_frames(&self, device: &Arc<Device>) -> io::Result<()> {
        let mut buffer = vec![0; FRAME_BYTES_MAX];
        loop {
            coop::consume_budget().await;
            let length = device.file.read(&mut buffer).await?;
            let frame = &mut buffer[..length];

            match device.with(|flows, now| flows.translator.on_frame(now, frame)) {
                Some(DeviceEvent::Reflect(frame)) => device.file.write(frame),
                Some(DeviceEvent::Connect { flow, to }) => {
                    device.spawn(self.clone().serve_flow(device.flow(flow), to, None));
                }
                Some(DeviceEvent::Datagrams {
                    flow,
                    opens,
                    datagrams,
                }) => {
                    if let Some(to) = opens {
                        let flow = device.flow(flow);
                        let end = flow.datagrams();
                        device.spawn(self.clone().serve_flow(flow, to, Some(end)));
                    }
                    device.enqueue(flow, &datagrams);
                }
                Some(DeviceEvent::Echo(echo)) => {
                    if let Some(room) = device.reserve(ECHO_COST + length) {
                        device.spawn(self.clone().serve_echo(Arc::clone(device), echo, room));
                    }
                }
                None => {}
            }
        }
    }

    /// Carries a flow that a program has begun. Only one of UDP comes with its end.
    async fn serve_flow(self, flow: DeviceFlow, to: SocketAddrV4, datagrams: Option<Datagrams>) {
        let (permit, mut far) = match self.reach_far_end(to, datagrams.is_some()).await {
            Ok(reached) => reached,
            Err(Unreached::Unavailable) => return flow.reject(Rejection::Unreachable),
            Err(_) => return flow.reject(Rejection::Refused),
        };

        let carried = permit.during(async {
            let mut near: Box<dyn End> = match datagrams {
                Some(datagrams) => Box::new(datagrams),
                None => Box::new(timeout(CONNECT_TIMEOUT, flow.socket()).await??),
            };
            let count = counter(far.service.take());
            proxy(&mut *near, &mut *far.end, self.clients(), count).await
        });
        if let Err(error) = carried.await {
            tracing::debug!(%to, %error, "a flow of the device was cut");
            flow.reject(Rejection::Refused);
        }
    }

    async fn reach_far_end(
        &self,
        to: SocketAddrV4,
        is_udp: bool,
    ) -> Result<(ClientPermit, Reached), Unreached> {
        let found = self.locate(*to.ip()).await.ok().flatten();
        let request = HostRequest {
            to: found.ok_or(Unreached::Unavailable)?,
            port: Some(to.port()),
            is_udp,
        };
        let admitted = self.admit(Claimant::new(Door::Program, Some(CLIENT.ip())));
        let permit = timeout(CONNECT_TIMEOUT, admitted).await;
        let permit = permit.map_err(|_| Unreached::Full)?;

        // Every user of the machine can send such a packet.
        let reached = self.connect_host(&request, Some(CLIENT), PermitScope::Admins);
        Ok((permit, reached.await.map_err(|failure| failure.why)?))
    }

    async fn serve_echo(self, device: Arc<Device>, echo: Echo, _room: OwnedSemaphorePermit) {
        let is_reached = match self.locate(echo.to).await {
            Ok(Some(to)) => self.echo(&to).await.is_some(),
            Ok(None) | Err(_) => false,
        };
        device.with(|flows, _| flows.translator.answer(&echo, is_reached));
    }
}

impl Device {
    /// Connects to a port of this machine, whose server sees `client`.
    pub(super) async fn connect(
        self: Arc<Self>,
        protocol: Protocol,
        client: Ipv4Addr,
        port: u16,
    ) -> io::Result<(Box<dyn End>, DeviceFlow)> {
        let id = self.with(|flows, now| flows.translator.open(now, protocol, client, port));
        let flow = self.flow(id.ok_or(io::ErrorKind::QuotaExceeded)?);
        let end: Box<dyn End> = match protocol {
            Protocol::Udp => Box::new(flow.datagrams()),
            Protocol::Tcp => {
                let socket = self.ended.run_until_cancelled(flow.socket()).await;
                Box::new(socket.ok_or_else(cut)??)
            }
        };
        Ok((end, flow))
    }

    /// Calls the translator, and carries out what that has decided.
    fn with<T>(&self, call: impl FnOnce(&mut DeviceFlows, Time) -> T) -> T {
        let mut flows = lock(&self.flows);
        let result = call(&mut flows, self.clock.now());
        while let Some(frame) = flows.translator.poll_frame() {
            self.file.write(&frame);
        }
        while let Some(flow) = flows.translator.poll_ended() {
            flows.queues.remove(&flow);
        }
        result
    }

    fn enqueue(&self, flow: FlowId, datagrams: &[&[u8]]) {
        if let Some(queue) = lock(&self.flows).queues.get(&flow) {
            for datagram in datagrams {
                if let Some(room) = self.reserve(DATAGRAM_COST + datagram.len()) {
                    drop(queue.try_send((Bytes::copy_from_slice(datagram), room)));
                }
            }
        }
    }

    fn reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let room = Arc::clone(&self.room);
        room.try_acquire_many_owned(bytes.try_into().ok()?).ok()
    }

    fn flow(self: &Arc<Self>, id: FlowId) -> DeviceFlow {
        let device = Arc::clone(self);
        DeviceFlow { device, id }
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let ended = self.ended.clone();
        spawn(ended.run_until_cancelled_owned(Box::pin(task)).map(drop));
    }
}

impl DeviceFlow {
    pub(super) async fn until_device_ends(&self) {
        self.device.ended.cancelled().await;
    }

    /// Connects the node's socket of a TCP flow.
    async fn socket(&self) -> io::Result<TcpStream> {
        // The lock keeps the reader from seeing the SYN before its port is known.
        let socket = self.device.with(|flows, _| {
            let socket = begin_connect(flows.translator.mirror_of(self.id))?;
            flows.translator.pair(self.id, socket.local_addr()?.port());
            io::Result::Ok(socket)
        })?;

        socket.writable().await?;
        socket.take_error()?.map_or(Ok(()), Err)?;
        prepare(&socket)?;
        Ok(socket)
    }

    /// The end of a UDP flow. It is cut when the translator ends the flow.
    fn datagrams(&self) -> Datagrams {
        let (queue, mut queued) = mpsc::channel(QUEUED_MAX);
        lock(&self.device.flows).queues.insert(self.id, queue);
        let incoming = stream::poll_fn(move |cx| {
            let next = queued.poll_recv(cx);
            next.map(|next| Some(next.map(|(datagram, _)| datagram).ok_or_else(cut)))
        });

        let (device, id) = (Arc::clone(&self.device), self.id);
        Datagrams::of_program(incoming, move |datagram| {
            device.with(|flows, now| flows.translator.deliver(now, id, &datagram));
            std::future::ready(Ok(()))
        })
    }

    fn reject(&self, why: Rejection) {
        (self.device).with(|flows, _| flows.translator.reject(self.id, why));
    }
}

impl Drop for DeviceFlow {
    fn drop(&mut self) {
        self.device.with(|flows, now| {
            flows.translator.release(now, self.id);
            flows.queues.remove(&self.id);
        });
    }
}

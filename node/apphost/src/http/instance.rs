//! Runs one request in an instance of its own, within limits of time.

use std::{future::poll_fn, io, pin::pin, sync::Arc, task::Poll, time::Duration};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::{Request, Response, StatusCode, body::Frame};
use opus_web::{Body, DrainedBody, Handler, log, plain};
use tokio::{
    sync::{oneshot, watch},
    task::yield_now,
    time::{sleep, timeout},
};
use wasmtime::{Result, Store, UpdateDeadline, bail, component::ResourceTable, format_err};
use wasmtime_wasi::{WasiCtx, WasiCtxView, WasiView};
use wasmtime_wasi_http::{
    WasiBody, WasiHttpCtx, WasiHttpCtxView, WasiHttpView,
    p2::{
        bindings::{ProxyPre, http::types::Scheme},
        body::{HostOutgoingBody, StreamContext},
    },
};

use super::{
    buckets::Buckets,
    calls::StoreCalls,
    imports::Imports,
    instances::{Instances, VisitorShare},
    memory::{GrowthTurn, MemoryAccount, MemoryPools},
    outgoing::Services,
    output::GuestOutput,
    secrets::{Secrets, SecretsCache},
};
use crate::sys::cpu_time;

/// Maximum CPU time of a request.
const CPU_TIME_MAX: Duration = Duration::from_secs(3);

/// Maximum wait for a free instance, and from the last byte of a request to its response.
/// Calls to the store restart the latter.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(10);

/// Maximum pause in a response, and maximum life of the instance after it.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Maximum streams, header lists and other resources of an instance. The engine of `jco` leaks one
/// for each 8 KiB that it reads, so this allows it a body of 800 MB.
const RESOURCES_MAX: usize = 100_000;

/// Maximum bytes that one call makes the host allocate.
const CALL_BYTES_MAX: usize = 8 << 20;
const SLICE_BYTES: usize = 64 << 10;

pub(super) struct LoadedComponent {
    pub(super) proxy: ProxyPre<InstanceState>,
    pub(super) env: Arc<[(String, String)]>,
    /// Permits of `instances` that one instance takes.
    pub(super) weight: u32,
    pub(super) instances: Instances,
    pub(super) memory: MemoryPools,
    pub(super) services: Services,
    pub(super) calls: StoreCalls,
    pub(super) secrets: SecretsCache,
}

impl Handler for LoadedComponent {
    async fn handle(&self, request: Request<DrainedBody>) -> Response<Body> {
        let label = format!("{} {}", request.method(), request.uri().path());
        let result = match self.secrets.current().await {
            Ok(secrets) => self.run(request, &label, secrets).await,
            Err(fault) => {
                log(format!(
                    "opus: {label} failed: cannot read the secrets: {fault}"
                ));
                Err(StatusCode::SERVICE_UNAVAILABLE)
            }
        };
        result.unwrap_or_else(|status| plain(status, &status.to_string()))
    }
}

impl LoadedComponent {
    async fn run(
        &self,
        request: Request<DrainedBody>,
        label: &str,
        secrets: Arc<Secrets>,
    ) -> Result<Response<Body>, StatusCode> {
        let share = self.instances.share_of(request.extensions().get().copied());
        let place = share.enter();
        let permit = place.during(self.instances.acquire(&share, self.weight).map(Ok));
        let Ok(Ok(permit)) = timeout(RESPONSE_WAIT_MAX, permit).await else {
            log(format!("opus: {label} failed: all instances are busy"));
            return Err(StatusCode::SERVICE_UNAVAILABLE);
        };
        let scheme = match request.headers().get("x-forwarded-proto") {
            Some(scheme) if scheme == "https" => Scheme::Https,
            _ => Scheme::Http,
        };
        let (progress, mut patience) = watch::channel(RESPONSE_WAIT_MAX);
        let upload = progress.clone();
        let request = request.map(|body| body.inspect_frame(move |_| upload.send_modify(|_| ())));
        let mut store = self.store(share, &secrets, progress.clone());
        let turn = store.data().memory.turn();
        let (sender, response) = oneshot::channel();
        let request = store
            .data_mut()
            .http()
            .new_incoming_request(scheme, request);
        let request = request.map_err(|_| StatusCode::BAD_REQUEST)?;
        let proxy = self.proxy.clone();
        let call = async move {
            let out = store.data_mut().http().new_response_outparam(sender)?;
            let instance = proxy.instantiate_async(&mut store).await?;
            let handler = instance.wasi_http_incoming_handler();
            handler.call_handle(&mut store, request, out).await?;
            store.data_mut().finish_bodies();
            Ok(())
        };
        let task_label = label.to_owned();
        let task = tokio::spawn(async move {
            let _permit = permit;
            let served = async {
                supervise(call, patience.clone(), turn).await?;
                // Up to 2 MiB of its body may still wait for a slow client.
                while patience.changed().await.is_ok() {}
                Result::<()>::Ok(())
            };
            let result = place.during(Box::pin(served).map(Ok)).await;
            let result = result.unwrap_or_else(|displaced| Err(displaced.into()));
            if let Err(error) = &result {
                log(format!("opus: {task_label} failed: {}", error.root_cause()));
            }
            result.is_ok()
        });
        match response.await {
            Ok(Ok(response)) => {
                let (head, body) = response.into_parts();
                return Ok(Response::from_parts(head, watched(body, progress).await));
            }
            Ok(Err(code)) => log(format!("opus: {label} failed: it returned {code}")),
            Err(_) => {
                drop(progress);
                if task.await.unwrap_or(true) {
                    log(format!("opus: {label} failed: it set no response"));
                }
            }
        }
        Err(StatusCode::INTERNAL_SERVER_ERROR)
    }

    fn store(
        &self,
        share: VisitorShare,
        secrets: &Arc<Secrets>,
        progress: watch::Sender<Duration>,
    ) -> Store<InstanceState> {
        let buckets = Buckets::new(self.calls.for_request(progress), !secrets.has_store);
        let imports = Imports::new(buckets, Arc::clone(&self.env), Arc::clone(secrets));

        // A new context has no directories, and denies sockets and name lookups.
        let mut wasi = WasiCtx::builder();
        wasi.envs(&imports.variables())
            .max_random_size(CALL_BYTES_MAX as u64);
        wasi.stdout(GuestOutput::new(Arc::clone(secrets)));
        wasi.stderr(GuestOutput::new(Arc::clone(secrets)));
        let mut state = InstanceState {
            wasi: wasi.build(),
            http: WasiHttpCtx::new(),
            table: ResourceTable::new(),
            memory: self.memory.account(share),
            services: self.services.clone(),
            imports,
        };
        state.table.set_max_capacity(RESOURCES_MAX);
        let mut store = Store::new(self.proxy.engine(), state);
        store.set_hostcall_fuel(CALL_BYTES_MAX);
        store.limiter_async(|state| &mut state.memory);
        store.set_epoch_deadline(1);
        // Unlike a plain yield, tokio's lets the runtime poll its sockets first.
        store
            .epoch_deadline_callback(|_| Ok(UpdateDeadline::YieldCustom(1, Box::pin(yield_now()))));
        store
    }
}

/// Runs `call` until it has used its CPU time, or `patience` passes without being renewed.
async fn supervise(
    call: impl Future<Output = Result<()>>,
    mut patience: watch::Receiver<Duration>,
    turn: GrowthTurn,
) -> Result<()> {
    let mut call = pin!(call);
    let mut used = Duration::ZERO;
    let mut metered = poll_fn(|context| {
        if used > CPU_TIME_MAX {
            return Poll::Ready(Err(format_err!("it used {CPU_TIME_MAX:?} of CPU time")));
        }
        let before = cpu_time();
        let poll = call.as_mut().poll(context);
        used += cpu_time().saturating_sub(before);
        poll
    });
    let mut turn = pin!(turn.pass_on_when_unused());
    loop {
        let limit = *patience.borrow_and_update();
        tokio::select! {
            biased;
            result = &mut metered => return result,
            // Before its response, an instance is likely to grow again.
            never = &mut turn, if limit == PAUSE_MAX => match never {},
            Ok(()) = patience.changed() => {}
            () = sleep(limit) => bail!("timeout: it sent nothing for {limit:?}"),
        }
    }
}

/// Reports the progress of `body`.
///
/// First takes what the guest writes without a pause, up to a slice. Otherwise the head, the body
/// and its end would each pass all proxies in a write of their own.
async fn watched(body: WasiBody, progress: watch::Sender<Duration>) -> Body {
    progress.send_replace(PAUSE_MAX);
    let mut frames = BodyStream::new(body.map_err(io::Error::other))
        .flat_map(|frame| stream::iter(slices(frame)))
        .inspect(move |_| progress.send_modify(|_| ()))
        .fuse();

    let (mut first, mut bytes) = (Vec::new(), 0);
    while bytes < SLICE_BYTES {
        let frame = tokio::select! {
            biased;
            frame = frames.next() => frame,
            () = yield_now() => None,
        };
        let Some(frame) = frame else {
            break;
        };
        let data = frame.as_ref().ok().and_then(Frame::data_ref);
        // Even the smallest frame takes memory.
        bytes += data.map_or(SLICE_BYTES, |data| data.len() + size_of_val(&frame));
        first.push(frame);
    }
    Body::new(StreamBody::new(stream::iter(first).chain(frames)))
}

/// Splits a frame, because hyper takes one of any size even if its client reads nothing.
fn slices(frame: io::Result<Frame<Bytes>>) -> Vec<io::Result<Frame<Bytes>>> {
    let Some(data) = frame.as_ref().ok().and_then(Frame::data_ref) else {
        return vec![frame];
    };
    data.chunks(SLICE_BYTES)
        .map(|slice| Ok(Frame::data(data.slice_ref(slice))))
        .collect()
}

/// The host's side of an instance.
#[derive(Default)]
#[expect(missing_debug_implementations, reason = "`WasiCtx` has none")]
pub struct InstanceState {
    wasi: WasiCtx,
    http: WasiHttpCtx,
    table: ResourceTable,
    memory: MemoryAccount,
    services: Services,
    imports: Imports,
}

impl InstanceState {
    pub(super) fn imports(&mut self) -> &mut Imports {
        &mut self.imports
    }

    /// Completes the bodies that a guest has left open when it returns. The library would cut them.
    fn finish_bodies(&mut self) {
        for (_, entry) in self.table.iter_mut() {
            if let Some(body) = entry.into_entry_mut().downcast_mut::<HostOutgoingBody>() {
                let (unused, _) = HostOutgoingBody::new(StreamContext::Response, None, 1, 1);
                // One that is shorter than its declared length is cut.
                std::mem::replace(body, unused).finish(None).ok();
            }
        }
    }
}

impl WasiView for InstanceState {
    fn ctx(&mut self) -> WasiCtxView<'_> {
        WasiCtxView {
            ctx: &mut self.wasi,
            table: &mut self.table,
        }
    }
}

impl WasiHttpView for InstanceState {
    fn http(&mut self) -> WasiHttpCtxView<'_> {
        WasiHttpCtxView {
            ctx: &mut self.http,
            table: &mut self.table,
            hooks: &mut self.services,
        }
    }
}

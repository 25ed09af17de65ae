//! `bare COMPONENT ADDRESS`: the baseline of `tools/bench/hosting.sh`. It serves a component with
//! the same engine and its pooling allocator, without limits, sandbox or reports.

use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use opus_apphost::http::{InstanceState, link};
use wasmtime::{Config, Engine, InstanceAllocationStrategy, Result, Store, component::Component};
use wasmtime_wasi_http::{
    WasiBody, WasiHttpView as _,
    p2::bindings::{ProxyPre, http::types::Scheme},
};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args: Vec<_> = std::env::args().collect();
    let pooling = InstanceAllocationStrategy::pooling();
    let engine = Engine::new(Config::new().allocation_strategy(pooling))?;
    let proxy = link(&Component::from_file(&engine, &args[1])?)?;
    let listener = tokio::net::TcpListener::bind(&args[2]).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let proxy = proxy.clone();
        let service = service_fn(move |request| answer(proxy.clone(), request));
        let stream = hyper_util::rt::TokioIo::new(stream);
        tokio::spawn(http1::Builder::new().serve_connection(stream, service));
    }
}

async fn answer(
    proxy: ProxyPre<InstanceState>,
    request: Request<Incoming>,
) -> Result<Response<WasiBody>> {
    let mut store = Store::new(proxy.engine(), InstanceState::default());
    let (sender, response) = tokio::sync::oneshot::channel();
    let mut http = store.data_mut().http();
    let request = http.new_incoming_request(Scheme::Http, request)?;
    let out = http.new_response_outparam(sender)?;
    tokio::spawn(async move {
        let instance = proxy.instantiate_async(&mut store).await?;
        let handler = instance.wasi_http_incoming_handler();
        handler.call_handle(store, request, out).await
    });
    Ok(response.await??)
}

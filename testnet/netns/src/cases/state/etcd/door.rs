//! The ways in which a client reaches a store: two for Opus, and two for etcd.

use anyhow::{Context, ensure};
use bytes::Bytes;
use data_encoding::BASE64;
use http_body_util::{BodyExt, Full};
use hyper::{
    Request, Response,
    body::Incoming,
    client::conn::{http1, http2},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use opus_ipc::{
    client::Client,
    message::state::{CALL_KEYS_MAX, StateCommit, StateGet, StateOp},
};
use serde_json::json;

use super::{super::connect, LAX, STRICT, members::CLIENT_PORT};
use crate::Bed;

/// What every write stores. Its length is a varint of two bytes in [`grpc_request`].
const VALUE: &[u8; 256] = &[b'v'; 256];

/// A system and its interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Interface {
    Ipc,
    /// HTTP to a gateway, and from there to a component that uses `wasi:keyvalue`.
    Component,
    EtcdGrpc,
    EtcdHttp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Write,
    Read,
    /// Opus chooses the staleness for a store, and etcd for a read.
    StaleRead,
    /// Writes the value that [`Self::StaleRead`] finds.
    WriteForStale,
}

/// One client's connection to the server on its own host, and its key.
#[derive(Debug)]
pub(super) struct Door {
    key: String,
    link: DoorLink,
}

#[derive(Debug)]
enum DoorLink {
    Ipc(Client),
    Component {
        strict: http1::SendRequest<Full<Bytes>>,
        lax: http1::SendRequest<Full<Bytes>>,
    },
    EtcdGrpc(http2::SendRequest<Full<Bytes>>),
    EtcdHttp(http1::SendRequest<Full<Bytes>>),
}

impl Interface {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Ipc => "Opus, IPC",
            Self::Component => "Opus, component",
            Self::EtcdGrpc => "etcd, gRPC",
            Self::EtcdHttp => "etcd, HTTP",
        }
    }

    pub(super) fn is_opus(self) -> bool {
        matches!(self, Self::Ipc | Self::Component)
    }
}

impl Operation {
    fn is_write(self) -> bool {
        matches!(self, Self::Write | Self::WriteForStale)
    }

    fn is_strict(self) -> bool {
        matches!(self, Self::Write | Self::Read)
    }
}

impl Door {
    pub(super) async fn open(
        bed: &Bed,
        host: &str,
        interface: Interface,
        number: usize,
    ) -> anyhow::Result<Self> {
        let link = match interface {
            Interface::Ipc => DoorLink::Ipc(connect(host).await?),
            Interface::Component => DoorLink::Component {
                strict: open_http1(bed, host, STRICT.port).await?,
                lax: open_http1(bed, host, LAX.port).await?,
            },
            Interface::EtcdHttp => DoorLink::EtcdHttp(open_http1(bed, host, CLIENT_PORT).await?),
            Interface::EtcdGrpc => {
                let stream = TokioIo::new(bed.connect(host, CLIENT_PORT)?);
                let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
                tokio::spawn(connection);
                DoorLink::EtcdGrpc(sender)
            }
        };

        let key = format!("key{number}");
        Ok(Self { key, link })
    }

    pub(super) fn choose(&mut self, number: u64) {
        self.key = format!("key{number}");
    }

    /// Writes the first `count` keys, through IPC or etcd's HTTP.
    pub(super) async fn fill(&mut self, count: u64) -> anyhow::Result<()> {
        for first in (0..count).step_by(CALL_KEYS_MAX) {
            let keys = (first..count)
                .take(CALL_KEYS_MAX)
                .map(|number| format!("key{number}"));
            if let DoorLink::Ipc(client) = &self.link {
                let ops = keys.map(|key| StateOp::Set {
                    key,
                    value: Bytes::from_static(VALUE),
                });
                client
                    .state_commit(&StateCommit::new(STRICT.name, ops.collect()))
                    .await?;
            } else if let DoorLink::EtcdHttp(sender) = &mut self.link {
                let value = BASE64.encode(VALUE);
                let put = |key: String| {
                    let key = BASE64.encode(key.as_bytes());
                    json!({"requestPut": {"key": key, "value": value}})
                };
                let body = json!({"success": keys.map(put).collect::<Vec<_>>()});
                let request = Request::post("/v3/kv/txn").header("host", "127.0.0.1");
                send_http1(sender, request.body(Full::from(body.to_string()))?).await?;
            }
        }
        Ok(())
    }

    /// Makes one call. A read fails unless it returns the value.
    pub(super) async fn call(&mut self, operation: Operation) -> anyhow::Result<()> {
        let (key, mut expected) = (self.key.as_str(), Bytes::from_static(VALUE));

        let answer = match &mut self.link {
            DoorLink::Ipc(client) => call_ipc(client, key, operation).await?,
            DoorLink::Component { strict, lax } => {
                let sender = if operation.is_strict() { strict } else { lax };
                send_http1(sender, component_request(key, operation)?).await?
            }
            DoorLink::EtcdHttp(sender) => {
                expected = BASE64.encode(VALUE).into();
                send_http1(sender, json_request(key, operation)?).await?
            }
            DoorLink::EtcdGrpc(sender) => {
                sender.ready().await?;
                let body =
                    body_of(sender.send_request(grpc_request(key, operation)?).await?).await?;
                ensure!(!body.is_empty(), "etcd refuses the call");
                body
            }
        };

        let has_value = || {
            answer
                .windows(expected.len())
                .any(|bytes| expected == bytes)
        };
        ensure!(
            operation.is_write() || has_value(),
            "a read returns {answer:?}"
        );
        Ok(())
    }
}

async fn call_ipc(client: &Client, key: &str, operation: Operation) -> anyhow::Result<Bytes> {
    let store = if operation.is_strict() {
        STRICT.name
    } else {
        LAX.name
    };
    let key = key.to_owned();

    if operation.is_write() {
        let value = Bytes::from_static(VALUE);
        let commit = StateCommit::new(store, vec![StateOp::Set { key, value }]);
        client.state_commit(&commit).await?;
        return Ok(Bytes::new());
    }

    let mut read = client.state_get(&StateGet::new(store, vec![key])).await?;
    Ok(read
        .values
        .pop()
        .flatten()
        .context("the key is absent")?
        .value)
}

fn component_request(key: &str, operation: Operation) -> anyhow::Result<Request<Full<Bytes>>> {
    let port = if operation.is_strict() {
        STRICT.port
    } else {
        LAX.port
    };
    let (method, body) = if operation.is_write() {
        ("PUT", &VALUE[..])
    } else {
        ("GET", &[][..])
    };

    let request = Request::builder().method(method).uri(format!("/kv/{key}"));
    let request = request.header("host", format!("127.0.0.1:{port}"));
    Ok(request.body(Full::new(Bytes::from_static(body)))?)
}

fn json_request(key: &str, operation: Operation) -> anyhow::Result<Request<Full<Bytes>>> {
    let key = BASE64.encode(key.as_bytes());
    let (path, body) = if operation.is_write() {
        (
            "/v3/kv/put",
            json!({"key": key, "value": BASE64.encode(VALUE)}),
        )
    } else {
        (
            "/v3/kv/range",
            json!({"key": key, "serializable": !operation.is_strict()}),
        )
    };

    let request = Request::post(path).header("host", "127.0.0.1");
    Ok(request.body(Full::from(body.to_string()))?)
}

/// Encodes `PutRequest {key = 1, value = 2}` or `RangeRequest {key = 1, serializable = 7}`.
fn grpc_request(key: &str, operation: Operation) -> anyhow::Result<Request<Full<Bytes>>> {
    let mut message = [&[0x0a, u8::try_from(key.len())?], key.as_bytes()].concat();
    let method = if operation.is_write() {
        message.extend([0x12, 0x80, 0x02].iter().chain(VALUE));
        "Put"
    } else {
        message.extend([0x38, u8::from(!operation.is_strict())]);
        "Range"
    };
    let body = [
        &[0],
        &u32::try_from(message.len())?.to_be_bytes()[..],
        &message,
    ]
    .concat();

    let request = Request::post(format!("http://127.0.0.1/etcdserverpb.KV/{method}"));
    let request = request
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    Ok(request.body(Full::from(body))?)
}

pub(super) async fn open_http1(
    bed: &Bed,
    host: &str,
    port: u16,
) -> anyhow::Result<http1::SendRequest<Full<Bytes>>> {
    let (sender, connection) = http1::handshake(TokioIo::new(bed.connect(host, port)?)).await?;
    tokio::spawn(connection);
    Ok(sender)
}

pub(super) async fn send_http1(
    sender: &mut http1::SendRequest<Full<Bytes>>,
    request: Request<Full<Bytes>>,
) -> anyhow::Result<Bytes> {
    sender.ready().await?;
    body_of(sender.send_request(request).await?).await
}

async fn body_of(response: Response<Incoming>) -> anyhow::Result<Bytes> {
    let status = response.status();
    let body = response.into_body().collect().await?.to_bytes();

    ensure!(status.is_success(), "the server answers {status}: {body:?}");
    Ok(body)
}

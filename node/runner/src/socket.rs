//! The private socket through which a process reaches the node, and the rights of hosted ones.

use std::{sync::Arc, time::Duration};

use opus_api::service::NodeService;
use opus_apps::{AppRef, ContentKind};
use opus_ipc::{
    message::{
        Code, ContentServing, Fault, Role, TunnelParams, route::OUTBOUND_FEATURE,
        state::CALL_BYTES_MAX,
    },
    serve::{About, Budget, Config, Conn, Peer, Request, Server, Service},
};
use tokio::{net::UnixListener, time::sleep};

use super::{
    confine,
    outbound::Outbound,
    rate_limit::{RateLimited, STORE_METHODS},
    tenant::{Tenant, WorkSample},
};

/// Maximum connections to the node. A well-behaved program needs only one.
const CONNECTIONS_MAX: usize = 8;
/// A hosted process gets this many times the connections and calls, because each outgoing request
/// of a guest takes one.
const HOSTED_FACTOR: u16 = 16;
/// Maximum bytes that the node buffers for a component.
const UNSENT_BYTES_MAX: usize = 8 << 20;
/// Further bytes for a hosted process: a full read of the store for each of its 32 instances.
const STORE_REPLY_BYTES_MAX: usize = 32 * CALL_BYTES_MAX;

/// The server for one process. `hosted`: the kind of content that it serves.
pub(super) fn server(
    service: NodeService,
    about: About,
    tenant: Arc<Tenant>,
    hosted: Option<ContentKind>,
) -> Server {
    let clock = tenant.runner.clock();
    let factor = hosted.map_or(1, |_| HOSTED_FACTOR);
    let service: Arc<dyn Service> = match hosted {
        Some(kind) => Arc::new(HostedRights {
            outbound: Outbound::new(Arc::clone(&tenant), service.tunnels()),
            service,
            tenant,
            kind,
        }),
        None => Arc::new(service),
    };
    let config = Config {
        connections_max: CONNECTIONS_MAX * usize::from(factor),
        ..Config::default()
    };
    let service = Arc::new(RateLimited::new(service, clock, factor.into()));
    let bytes_max = UNSENT_BYTES_MAX + hosted.map_or(0, |_| STORE_REPLY_BYTES_MAX);
    Server::with(service, about, config, Budget::new(bytes_max))
}

/// Accepts connections only from the process of `peer`, regardless of the user.
#[expect(clippy::infinite_loop, reason = "until its task is dropped")]
pub(super) async fn accept(listener: UnixListener, server: Server, peer: Peer) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(Duration::from_millis(100)).await;
            continue;
        };
        let cred = stream.peer_cred().ok();
        if cred.and_then(|cred| cred.pid()) != peer.pid {
            continue;
        }
        let peer = Peer {
            uid: cred.map(|cred| cred.uid()),
            ..peer.clone()
        };
        let server = server.clone();
        opus_transport::task::spawn(async move { server.serve(stream, peer).await });
    }
}

/// Passes on each permitted call of a hosted process, as from a component of its application.
struct HostedRights {
    service: NodeService,
    tenant: Arc<Tenant>,
    kind: ContentKind,
    outbound: Outbound,
}

impl Service for HostedRights {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the node serves all other requests"
    )]
    fn call(&self, conn: &Arc<Conn>, request: Request) {
        let (own, app) = (&self.tenant.app, request.app().unwrap_or_default());
        if !is_permitted(&own.app, request.method().name(), app) {
            return request.refuse(denied());
        }
        let request = match request {
            Request::TunnelOpen(
                TunnelParams {
                    https: Some(host),
                    port,
                    ..
                },
                reply,
            ) => {
                return self.outbound.open(&host, port, reply);
            }
            request => request,
        };

        let mut conn = Conn::clone(conn);
        conn.peer.role = Role::Component;
        conn.peer.scope = Some(own.app.clone());
        if let Request::ContentReport(totals, _) = &request {
            let components = self.tenant.runner.components();
            components.reported(own.overlay, Duration::ZERO);
            self.tenant.work.send_replace(Some(WorkSample {
                at: self.tenant.runner.now(),
                totals: totals.clone(),
                cpu: conn.peer.pid.and_then(confine::cpu_time),
            }));
        }
        // A release of another kind is for the next process.
        if self.tenant.kind() != Some(self.kind)
            && let Request::ContentReport(totals, reply) = request
        {
            let manifest = totals.manifest;
            return reply.ok(&ContentServing { manifest });
        }
        self.service.call(&Arc::new(conn), request);
    }

    fn extra_features(&self) -> &'static [&'static str] {
        &[OUTBOUND_FEATURE]
    }
}

/// Whether the application `own` may call `method` for `app`.
fn is_permitted(own: &str, method: &str, app: &str) -> bool {
    let owner_of = |name: &str| name.parse::<AppRef>().ok()?.owner;
    match method {
        "content.report" | "content.want" => app == own,
        "tunnel.open" => owner_of(app).is_some_and(|it| owner_of(own) == Some(it)),
        _ => STORE_METHODS.contains(&method) && app == own,
    }
}

fn denied() -> Fault {
    let msg = "a hosted application reaches only its content, its store, and its owner's services";
    Fault::new(Code::Denied, msg)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_reaches_only_its_content_store_and_owners_services() {
        let own = format!("api.{}", "a".repeat(52));
        let sibling = own.replace("api", "db");
        let foreign = own.replace(".a", ".b");
        for (method, expected) in [
            ("content.want", [true, false, false, false]),
            ("tunnel.open", [true, true, false, false]),
            ("content.put", [false; 4]),
            ("state.get", [true, false, false, false]),
            ("state.list", [true, false, false, false]),
            ("state.commit", [true, false, false, false]),
            ("state.secrets", [true, false, false, false]),
            ("state.set_secret", [false; 4]),
            ("state.export", [false; 4]),
        ] {
            let apps = [&own, &sibling, &foreign, "api"];
            assert_eq!(apps.map(|app| is_permitted(&own, method, app)), expected);
        }
    }
}

//! `share`: offers a server as a replica of a service.
//!
//! The node connects clients to the server itself. This command holds the attachment, checks the
//! server's health, and drains its clients before it ends.

mod args;
mod choice;
mod health;
mod locate;
pub(super) mod lookup;
pub(super) mod port;
mod service;

use std::{convert::Infallible, pin::pin, time::Duration};

use futures::future::join_all;
use opus_apps::Permit;
use opus_ipc::{
    client::{Attachment, CallError, Client},
    message::{Proto, ShareKeep},
};
use serde_json::json;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};

pub(super) use self::args::ShareArgs;
use self::{
    health::{Check, Checker, Health},
    locate::Locator,
    port::{PortMap, ServerPort},
    service::{Service, choose_service, instructions},
};
use super::{
    args::Global,
    exit::{Exit, Failure},
    output::note,
    session::{self, Session},
};

/// Interval of the queries for the remaining clients, and pause before attaching again.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A replica that follows the health of its server.
#[derive(Debug)]
struct Replica<'a> {
    session: &'a Session,
    client: Client,
    args: &'a ShareArgs,
    checker: &'a Checker,
    service: Service,
    /// The latest attachment, which may have ended.
    attachment: Option<Attachment>,
}

pub(super) fn share(global: &Global, args: &ShareArgs) -> Result<Exit, Failure> {
    args.validate()?;
    session::run(global, &args.session, async |session| {
        let client = session.connect().await?;
        let service = choose_service(&client, args).await?;
        serve(session, client, args, service).await
    })
}

/// Deploys the service if necessary. Returns the command for the node to keep, which has a permit
/// in place of the owner's key, and the instructions for the user.
pub(super) async fn to_kept(
    client: &Client,
    args: &ShareArgs,
) -> Result<(ShareKeep, String), Failure> {
    let service = choose_service(client, args).await?;
    // Decided once, because later another program may be the only one with the port.
    let mut kept = client.shares().await?.shares;
    kept.retain(|it| it.kind == "share" && it.app == service.app);
    let mut ports: Vec<_> = args.ports().cloned().collect();
    let mut locator = Locator::new(client, false);
    for port in &mut ports {
        if !kept.iter().any(|it| it.ports.contains(&port.to_string())) {
            locator.pin(port).await;
        }
    }
    let servers = Locator::new(client, true).servers(ports.iter()).await;
    let mut options = vec![
        format!("--check={}", args.check),
        format!("--drain={}", args.drain),
    ];
    let permit = service
        .permit
        .as_deref()
        .and_then(|it| Permit::decode(it).ok());
    options.extend(permit.map(|it| format!("--permit={it}")));
    options.extend(service.is_marked.then(|| "--private".to_owned()));
    options.extend(args.capacity.map(|it| format!("--capacity={it}")));
    options.extend(args.url.as_ref().map(|it| format!("--url={it}")));
    options.extend(args.proxy_protocol.then(|| "--proxy-protocol".to_owned()));
    let command = ShareKeep {
        kind: "share".to_owned(),
        app: service.app.clone(),
        ports: ports.iter().map(ToString::to_string).collect(),
        options,
    };
    Ok((command, instructions(&service, args, &servers)))
}

/// Runs a kept share of `app`. It reads no key and deploys nothing.
pub(super) async fn serve_kept(
    session: &Session,
    app: &str,
    args: &ShareArgs,
) -> Result<(), Failure> {
    args.validate()?;
    let client = session.connect().await?;
    let service = Service::find(&client, app, args).await?;
    serve(session, client, args, service).await
}

async fn serve(
    session: &Session,
    client: Client,
    args: &ShareArgs,
    service: Service,
) -> Result<(), Failure> {
    let checker = Checker::new(args.proxy_protocol, Locator::new(&client, args.keep));
    let mut replica = Replica {
        session,
        client,
        args,
        checker: &checker,
        service,
        attachment: None,
    };
    // A refusal comes before any event about the server's health.
    replica.attach().await?;
    let (health, is_healthy) = watch::channel(vec![None; args.ports().count()]);
    let stop = session.defer_stop();
    tokio::select! {
        Err(failure) = replica.serve(is_healthy) => return Err(failure),
        _ = check_all(session, args, &checker, &health) => {}
        () = stop => {}
    }
    replica.drain(Duration::from_secs(args.drain)).await;
    Ok(())
}

impl Replica<'_> {
    async fn attach(&mut self) -> Result<(), Failure> {
        let mut params = self.args.params(&self.service.app);
        params.permit.clone_from(&self.service.permit);
        params.private = self.service.is_marked;
        let attach = || self.client.attach_with(params.clone());
        self.attachment = Some(self.client.retry_for(&params.app, attach).await?);
        Ok(())
    }

    /// Keeps the replica attached. Errors: the node refuses it, or stays away for too long.
    async fn serve(
        &mut self,
        mut health: watch::Receiver<Vec<Option<bool>>>,
    ) -> Result<Infallible, Failure> {
        loop {
            let ended = self.follow(&mut health).await;
            let attachment = self.attachment.take();
            match (ended, attachment) {
                (Err(error), _) if !error.is_transient() => return Err(error.into()),
                (Err(CallError::Lost(_)), _) | (_, None) => {
                    note("the connection to the node was lost; waiting for it");
                }
                // If the attachment has ended for good, the next attach reports the reason.
                (_, Some(attachment)) => drop(attachment.detach().await),
            }
            sleep(POLL_INTERVAL).await;
            self.attach().await?;
        }
    }

    /// Reports the server's health to the node until the attachment ends.
    async fn follow(
        &self,
        health: &mut watch::Receiver<Vec<Option<bool>>>,
    ) -> Result<(), CallError> {
        let Some(attachment) = &self.attachment else {
            return Ok(());
        };
        // The stream of leases lasts as long as the attachment.
        let mut leases = attachment.leases().await?;
        let mut ended = pin!(async {
            while leases.next().await.transpose()?.is_some() {}
            Ok(())
        });
        let mut is_announced = false;
        loop {
            let (is_ready, down) = self.readiness(&health.borrow_and_update());
            attachment.set_health(is_ready, Some(down)).await?;
            if is_ready && !is_announced {
                is_announced = true;
                self.announce(&attachment.attached().node).await;
            }
            tokio::select! {
                biased;
                ended = &mut ended => return ended,
                _ = health.changed() => {}
            }
        }
    }

    /// Whether the replica takes clients, and the indices of the ports that take none. UDP ports
    /// stay in service, because servers bind some on demand and the node tests them for each flow.
    fn readiness(&self, health: &[Option<bool>]) -> (bool, Vec<usize>) {
        let ports = self.args.ports().enumerate();
        let tcp = ports.filter_map(|(index, it)| (it.map.proto == Proto::Tcp).then_some(index));
        let down: Vec<_> = tcp.filter(|&index| health[index] != Some(true)).collect();
        let serves_some = health.contains(&Some(true)) && !health.contains(&None);
        (down.is_empty() || serves_some, down)
    }

    /// Sends new clients elsewhere, and waits up to `limit` for the connected ones.
    async fn drain(&self, limit: Duration) {
        let Some(attachment) = &self.attachment else {
            return;
        };
        let emptied = async {
            let mut is_noted = false;
            while let Ok(reported) = attachment.set_ready(false).await
                && let Some(clients @ 1..) = reported.clients
            {
                if !std::mem::replace(&mut is_noted, true) {
                    note(&format!(
                        "waiting up to {limit:?} for connected clients: {clients}"
                    ));
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        // The clients of a lost node are gone with it.
        tokio::select! {
            biased;
            () = self.client.lost() => {}
            _ = timeout(limit, emptied) => {}
        }
    }

    async fn announce(&self, node: &str) {
        let servers = self
            .checker
            .locator
            .lock()
            .await
            .servers(self.args.ports())
            .await;
        let ports = self.args.ports().zip(&servers);
        let ports =
            ports.map(|(it, to)| json!({"port": it.map.client, "proto": it.map.proto, "to": to}));
        let ports: Vec<_> = ports.collect();
        let fields = json!({
            "app": self.service.app, "node": node, "ports": ports,
            "private": self.service.users.is_narrow(), "to": self.service.users.to_string(),
        });
        let text = instructions(&self.service, self.args, &servers);
        self.session.event("ready", fields, &text);
    }
}

/// Checks all ports forever, and publishes whether each is healthy, once that is decided.
async fn check_all(
    session: &Session,
    args: &ShareArgs,
    checker: &Checker,
    all: &watch::Sender<Vec<Option<bool>>>,
) -> Vec<Infallible> {
    let checks = args.ports().enumerate().map(|(index, port)| {
        let check = match (port.map.proto, &args.check) {
            (Proto::Udp, Check::Tcp) => Check::Listen,
            (_, Check::Http(_)) if args.first_tcp() != Some(index) => Check::Listen,
            (_, check) => check.clone(),
        };
        let publish = move |is_healthy| {
            all.send_if_modified(|all| {
                std::mem::replace(&mut all[index], is_healthy) != is_healthy
            });
        };
        check_port(session, checker, port, check, publish)
    });
    join_all(checks).await
}

#[expect(clippy::infinite_loop, reason = "until the command ends")]
async fn check_port(
    session: &Session,
    checker: &Checker,
    port: &ServerPort,
    check: Check,
    publish: impl Fn(Option<bool>),
) -> Infallible {
    let mut health = Health::default();
    let PortMap { client, proto, .. } = port.map;
    loop {
        let started = Instant::now();
        let result = checker.run(&check, port).await;
        match (health.record(result.is_ok()), result) {
            (false, _) => {}
            (true, Ok(())) => {
                let text = format!("port {client} is healthy");
                session.event("healthy", json!({"port": client, "proto": proto}), &text);
            }
            (true, Err(why)) => {
                let text = format!("port {client} is out of service: {why}");
                session.event(
                    "unhealthy",
                    json!({"port": client, "proto": proto, "why": why}),
                    &text,
                );
            }
        }
        publish(health.is_decided().then(|| health.is_healthy()));
        sleep_until(started + health.interval()).await;
    }
}

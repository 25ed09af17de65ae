//! Queries of `share` and `forward` about their node and their service.

use std::time::Duration;

use opus_apps::{AppKind, AppRef, Permit, overlay_of};
use opus_ipc::{
    client::{Client, retry},
    message::{AppList, RouteResolve},
};

use tokio::time::{sleep, timeout};

use crate::{
    connect::{spec_in, spec_of, view_of},
    exit::Failure,
    versions::unreadable,
};

/// Longest wait for the spec of a service that was just deployed through another node.
const SPEC_TIMEOUT: Duration = Duration::from_secs(8);

/// Interval of the queries while a spec is on its way.
const SPEC_INTERVAL: Duration = Duration::from_millis(200);

/// Interval of the checks for a retirement.
const RETIREMENT_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the full name of the application that `permit` is for. Errors: it is unknown.
pub(super) async fn find_permitted(client: &Client, permit: &[u8]) -> Result<String, Failure> {
    let search = async {
        let mut list = AppList::default();
        loop {
            let mut page = client.call(&list).await?;
            if let Some(line) = page.iter().find(|line| is_permit_for(permit, &line.app)) {
                return Ok(line.app.clone());
            }
            list.after = page.pop().map(|line| line.app);
            if list.after.is_none() {
                sleep(SPEC_INTERVAL).await;
            }
        }
    };
    timeout(SPEC_TIMEOUT, search).await.unwrap_or_else(|_| {
        let message = "the application of this permit is not known at this node";
        Err(Failure::failed(message).help("add --name NAME.OWNER"))
    })
}

/// Whether `permit` names the application with the full name `app`.
pub(crate) fn is_permit_for(permit: &[u8], app: &str) -> bool {
    let overlay = Permit::decode(permit).ok().map(|permit| permit.overlay());
    let app = app.parse::<AppRef>();
    app.is_ok_and(|app| app.owner.map(|owner| overlay_of(&app.name, &owner)) == overlay)
}

/// Waits until the owner retires `app`, and returns that as an error.
pub(crate) async fn retirement(client: &Client, app: &str) -> Failure {
    loop {
        sleep(RETIREMENT_INTERVAL).await;
        if spec_of(client, app).await.is_some_and(|spec| spec.retired) {
            return retired(app);
        }
    }
}

/// Whether the spec that the node has makes `app` private.
pub(crate) async fn is_private(client: &Client, app: &str) -> bool {
    spec_of(client, app).await.is_some_and(|it| it.is_private())
}

/// Returns the full name of the service `app`.
///
/// Errors: it is unknown, ambiguous or retired, or it is not a service.
pub(crate) async fn find_service(client: &Client, app: &str) -> Result<String, Failure> {
    let view = match retry(SPEC_TIMEOUT, || view_of(client, app)).await {
        Ok(view) => view,
        // A node without room for the spec can still find replicas by the full name.
        Err(_) if app.contains('.') && has_replica(client, app).await => return Ok(app.to_owned()),
        Err(error) => return Err(error.into()),
    };
    let spec = spec_in(&view).map_err(unreadable)?;
    if spec.retired {
        return Err(retired(&view.app));
    }
    if spec.kind != AppKind::Service {
        let message = format!("{} has kind {}, not service", view.app, spec.kind.name());
        let help = format!("opus-node bridge {} --out udp://127.0.0.1:PORT", view.app);
        return Err(Failure::failed(message).help(help));
    }
    crate::naming::learn(client).await;
    Ok(view.app)
}

/// Whether the node finds a replica of `app` within a few seconds.
pub(crate) async fn has_replica(client: &Client, app: &str) -> bool {
    let resolve = RouteResolve {
        app: app.to_owned(),
        n: Some(1),
        near: None,
        client: None,
    };
    client.call(&resolve).await.is_ok()
}

fn retired(app: &str) -> Failure {
    Failure::failed(format!("{app} is retired")).help("opus-node app list")
}

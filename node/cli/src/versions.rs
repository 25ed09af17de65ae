//! Steps shared by the subcommands that deploy a version of a spec.

use std::{path::Path, time::Duration};

use opus_apps::{AppRef, SignedApp, Spec};
use opus_config::identity::Identity;
use opus_ipc::{
    client::{Client, retry},
    message::{Deployed, NodeDoctor},
};
use tokio::time::{Instant, sleep};

use super::{
    connect::{spec_in, spec_of, view_of},
    exit::{Exit, Failure},
    output::{Output, warn},
};

/// Longest wait for the network, of a command that chooses the next version.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a command that also works while its node is alone.
const NETWORK_PATIENCE: Duration = Duration::from_secs(5);
/// Time for a simultaneous update to arrive, on top of a round trip.
const RIVAL_TIME: Duration = Duration::from_millis(50);

/// Waits until the node has the network's spec of `app`. Errors: it reaches no other node.
pub(super) async fn catch_up(client: &Client, app: &str) -> Result<(), Failure> {
    let refreshed = retry(NETWORK_TIMEOUT, || client.refresh(app)).await;
    refreshed
        .map(drop)
        .map_err(|error| Failure::from(error).unchanged())
}

/// Like [`catch_up`], but continues without the network. [`confirm`] then warns.
pub(super) async fn try_to_catch_up(client: &Client, app: &str) {
    drop(retry(NETWORK_PATIENCE, || client.refresh(app)).await);
}

/// Waits until other nodes have the `spec` that was just deployed, and warns if none answers.
/// Returns the spec that is in force instead, if another update has displaced it.
pub(super) async fn confirm(client: &Client, app: &str, spec: &Spec) -> Option<Spec> {
    let started = Instant::now();
    if client.refresh(app).await.is_ok_and(|reply| !reply.isolated) {
        sleep(RIVAL_TIME + started.elapsed()).await;
    } else {
        warn(&format!(
            "no other node has version {} yet; it spreads when this node reaches the network, \
             unless that has a newer one",
            spec.version
        ));
    }

    let checks = client.call(&NodeDoctor {}).await.unwrap_or_default();
    let unstored = checks
        .into_iter()
        .find(|check| check.name == "specs" && !check.ok);
    if let Some((cause, fix)) = unstored.and_then(|check| check.cause.zip(check.fix)) {
        warn(&format!("{cause}; {fix}"));
    }

    super::naming::learn(client).await;
    spec_of(client, app).await.filter(|known| known != spec)
}

pub(super) fn overruled(app: &str, version: u64) -> Failure {
    let message = format!("another update of {app} has displaced this version {version}");
    Failure::failed(message).help("repeat this update, with the next version")
}

/// Fetches the current spec of an application, and checks that `owner` owns it. `key` is the
/// owner's key file, for the error message.
pub(super) async fn current_spec(
    client: &Client,
    app: &str,
    owner: &Identity,
    key: &Path,
) -> Result<Spec, Failure> {
    if let Ok(named) = AppRef::from_input(app) {
        catch_up(
            client,
            &AppRef::new(&named.name, *owner.public()).to_string(),
        )
        .await?;
    }

    let view = view_of(client, app).await?;
    let spec = spec_in(&view).map_err(unreadable)?;
    let full = AppRef::new(&spec.name, *owner.public()).to_string();
    if full != view.app {
        let message = format!("{} is not owned by the key in {}", view.app, key.display());
        return Err(Failure::new(Exit::Denied, message));
    }
    Ok(spec)
}

/// Signs `spec` as the next version, for the node's network.
pub(super) fn sign_next(
    client: &Client,
    mut spec: Spec,
    owner: &Identity,
) -> Result<Vec<u8>, Failure> {
    spec.version = spec.version.saturating_add(1);
    let network = client.welcome().network;
    let signed = SignedApp::sign(&spec, &network, owner.secret()).map_err(unreadable)?;
    Ok(signed.encode())
}

/// Prints the result of deploying `signed`. Fails if it was overruled or not admitted.
pub(super) async fn deployed(
    client: &Client,
    signed: &[u8],
    deployed: &Deployed,
    dry_run: bool,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let signed = SignedApp::decode(signed).map_err(unreadable)?;
    let spec = Spec::from_cbor(signed.spec_bytes()).map_err(unreadable)?;
    if !dry_run && confirm(client, &deployed.app, &spec).await.is_some() {
        return Err(overruled(&deployed.app, spec.version));
    }

    output.result(deployed, |to| {
        let Deployed {
            app,
            version,
            quote,
        } = deployed;
        let done = if dry_run { "would be" } else { "is" };
        writeln!(to, "{app}  version {version} {done} in force")?;
        if quote.slots > 0.0 || quote.price > 0.0 {
            writeln!(
                to,
                "  {} slots at {} would serve {:.0} %",
                quote.slots,
                quote.price,
                quote.served * 100.0
            )?;
        }
        match &quote.why {
            Some(why) => writeln!(to, "  {why}"),
            None => Ok(()),
        }
    })?;
    Ok(if deployed.quote.admitted {
        Exit::Done
    } else {
        Exit::Failed
    })
}

pub(super) fn unreadable(error: impl std::fmt::Display) -> Failure {
    let message = format!("cannot decode the spec from the node: {error}");
    Failure::failed(message)
}

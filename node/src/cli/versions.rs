//! Steps shared by the subcommands that deploy a version of a spec.

use std::path::Path;

use opus_apps::{AppRef, SignedApp, Spec};
use opus_config::identity::Identity;
use opus_ipc::{client::Client, message::Deployed};

use super::{
    connect::{spec_in, view_of},
    exit::{Exit, Failure},
    output::Output,
};

/// Fetches the current spec of an application, and checks that `owner` owns it. `key` is the
/// owner's key file, for the error message.
pub(super) async fn current_spec(
    client: &Client,
    app: &str,
    owner: &Identity,
    key: &Path,
) -> Result<Spec, Failure> {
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

/// Prints the result of a deployment. Fails if the application was not admitted.
pub(super) fn deployed(
    deployed: &Deployed,
    dry_run: bool,
    output: &mut Output,
) -> Result<Exit, Failure> {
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

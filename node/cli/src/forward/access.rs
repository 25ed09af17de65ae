//! The permit with which `forward` reaches a private service.

use std::{path::PathBuf, time::Duration};

use clap::Args;
use opus_apps::PermitRole;
use opus_ipc::client::Client;
use tokio::time::{sleep, timeout};

use crate::{
    exit::{Exit, Failure},
    owner::{Owner, parse_permit},
    share::lookup::{find_service, is_permit_for, is_private},
};

/// Interval of the checks for the end of a permit.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time for a revocation to reach this node after the replica's node has cut the connection.
const REVOCATION_DELAY: Duration = Duration::from_millis(2_500);

/// The options for a private service.
#[derive(Args, Clone, Debug)]
pub(crate) struct AccessArgs {
    /// Permit for a private service; the node stores it, for later commands and for its gateways
    #[arg(long, value_name = "P", conflicts_with = "key")]
    permit: Option<String>,
    /// The owner's key, to sign such a permit for this node [default: your own, if it is the owner]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
}

impl AccessArgs {
    pub(super) fn permit(&self) -> Result<Option<Vec<u8>>, Failure> {
        self.permit.as_deref().map(parse_permit).transpose()
    }

    pub(super) const fn is_given(&self) -> bool {
        self.permit.is_some() || self.key.is_some()
    }

    /// Lets the node store the permit, and returns the full name of the service.
    ///
    /// Errors: there is no such service, or this user may not connect to it.
    pub(crate) async fn enter(&self, client: &Client, name: &str) -> Result<String, Failure> {
        let mut permit = self.permit()?;
        let mut name = name.to_owned();
        if let Some(key) = &self.key {
            let owner = Owner::load(key)?;
            let found = owner.find(client, &name).await?;
            permit = Some(owner.permit(client, &found, PermitRole::Receive));
            name = found.app;
        }
        let app = find_service(client, &name).await?;
        if permit.is_none()
            && is_private(client, &app).await
            && let Some((owner, found)) = Owner::find_default(client, &app).await
        {
            permit = Some(owner.permit(client, &found, PermitRole::Receive));
        }
        // A stranger's public service may have taken the short name.
        if let Some(permit) = &permit
            && !is_permit_for(permit, &app)
        {
            let message = format!("the permit is for another application than {app}");
            return Err(Failure::new(Exit::Denied, message).help("use the owner's NAME.OWNER"));
        }
        client.permit_tunnels(&app, permit.as_deref()).await?;
        Ok(app)
    }
}

/// Waits until this user may no longer connect to `app`, and returns the reason.
pub(super) async fn denial(client: &Client, app: &str) -> Failure {
    loop {
        if let Err(failure) = client
            .permit_tunnels(app, None)
            .await
            .map_err(Failure::from)
            && failure.exit == Exit::Denied
        {
            return failure;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns the end of the permit, if that explains why a connection has failed.
pub(super) async fn explain(client: &Client, app: &str, failure: Failure) -> Failure {
    let denied = async {
        if is_private(client, app).await {
            Some(denial(client, app).await)
        } else {
            None
        }
    };
    timeout(REVOCATION_DELAY, denied)
        .await
        .ok()
        .flatten()
        .unwrap_or(failure)
}

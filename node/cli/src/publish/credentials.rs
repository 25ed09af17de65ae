//! `--key` and `--permit`: how a program proves that the owner admits it.

use std::path::PathBuf;

use clap::Args;
use opus_apps::PermitRole;
use opus_ipc::{
    client::Client,
    message::{As, AttachParams},
};

use crate::{
    connect::lease,
    exit::Failure,
    owner::{Owner, parse_permit},
};

/// Options for applications that require a permit.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Credentials {
    /// The owner's key, which signs a permit for this node [default: your own, if it is the owner]
    #[arg(long, value_name = "FILE", conflicts_with = "permit")]
    pub(crate) key: Option<PathBuf>,
    /// A permit for this node, from `opus-node app permit`
    #[arg(long, value_name = "PERMIT")]
    pub(crate) permit: Option<String>,
}

impl Credentials {
    /// The parameters that attach to `app` as `role`, with the permit that these options give.
    ///
    /// Errors: the permit is malformed, or the key does not own `app`.
    pub(crate) async fn params(
        &self,
        client: &Client,
        app: &str,
        role: As,
    ) -> Result<AttachParams, Failure> {
        let mut params = AttachParams::new(app, role);
        params.lease = lease();
        if let Some(permit) = &self.permit {
            params.permit = Some(parse_permit(permit)?);
        }
        let owned = match (&self.key, &self.permit) {
            (Some(key), _) => {
                let owner = Owner::load(key)?;
                let deployed = owner.find(client, app).await?;
                Some((owner, deployed))
            }
            (None, None) => Owner::find_default(client, app).await,
            (None, Some(_)) => None,
        };
        if let Some((owner, deployed)) = owned {
            let needed = if role == As::Sink {
                PermitRole::Receive
            } else {
                deployed.spec.sending_role()
            };
            // Without `[access]`, no role needs a permit.
            if deployed.spec.access.is_some() {
                params.permit = Some(owner.permit(client, &deployed, needed));
            }
            params.app = deployed.app;
        }
        Ok(params)
    }
}

//! Finds or deploys the application of a bridge, and the permit to use it.

use std::path::Path;

use opus_apps::{Access, AppKind, Delivery, PermitRole, Spec, SpecError};
use opus_ipc::client::Client;

use super::{address::Address, args::BridgeArgs};
use crate::{
    connect::view_of,
    exit::{Exit, Failure},
    owner::{OwnedApp, Owner, parse_permit},
};

/// Default of `--within`, ms.
const WITHIN_MS_DEFAULT: u32 = 150;

/// Default of `--reliability`.
const RELIABILITY_DEFAULT: f64 = 0.999;

/// The application of a bridge.
#[derive(Debug)]
pub(super) struct Setup {
    /// Its name; the full one if the owner's key was used.
    pub(super) app: String,
    pub(super) permit: Option<Vec<u8>>,
    /// The command with which the owner admits another sending node, if that needs a permit.
    permit_command: Option<String>,
}

impl Setup {
    /// Deploys the application for `--in`, unless it exists or a permit is given.
    ///
    /// Errors: the key is unreadable or belongs to another owner; the node refuses the spec.
    pub(super) async fn new(client: &Client, args: &BridgeArgs) -> Result<Self, Failure> {
        let mut setup = Self {
            app: args.app.clone(),
            permit: args.permit.as_deref().map(parse_permit).transpose()?,
            permit_command: None,
        };
        if setup.permit.is_some() {
            return Ok(setup);
        }
        let deployed = match (&args.key, args.input.is_some()) {
            (key, true) => deploy(client, args, key.as_deref()).await?,
            (Some(key), false) => {
                let owner = Owner::load(key)?;
                let deployed = owner.find(client, &args.app).await?;
                Some((owner, deployed))
            }
            (None, false) => find_with_default_key(client, &args.app).await,
        };
        if let Some((owner, deployed)) = deployed {
            let sends = args.input.is_some() || args.both;
            let role = if sends {
                PermitRole::Send
            } else {
                PermitRole::Receive
            };
            if deployed.spec.access.is_some() {
                setup.permit = Some(owner.permit(client, &deployed, role));
            }
            if deployed.spec.requires(PermitRole::Send) {
                setup.permit_command = Some(owner.permit_command(&deployed, PermitRole::Send));
            }
            setup.app = deployed.app;
        }
        Ok(setup)
    }

    /// The lines that tell how to start the other side of a bridge `--in` at `at`.
    pub(super) fn other_side(&self, app: &str, at: Address, both: bool) -> String {
        let port = at.socket.port().checked_add(1).unwrap_or(9_001);
        let out = Address {
            socket: ([127, 0, 0, 1], port).into(),
            ..at
        };
        let command = format!("opus-node bridge {app} --out {out}");
        match (&self.permit_command, both) {
            (_, false) => format!("  receivers at any node:  {command}"),
            (None, true) => format!("  the other side:  {command} --both"),
            (Some(permit), true) => format!(
                "  the other side:  {command} --both --permit PERMIT\n  its PERMIT:      {permit}"
            ),
        }
    }
}

/// Returns `None` for the full name of another owner's application, which may admit any source.
async fn deploy(
    client: &Client,
    args: &BridgeArgs,
    key: Option<&Path>,
) -> Result<Option<(Owner, OwnedApp)>, Failure> {
    let name = args.app.split('.').next().unwrap_or_default();
    let spec = spec_for(name, args).map_err(|error| Failure::usage(error.to_string()))?;
    let owner = Owner::open(key)?;
    match owner.app(&args.app) {
        Err(failure) if failure.exit == Exit::Denied && key.is_none() => return Ok(None),
        checked => checked?,
    };
    let deployed = owner.deploy_unless_deployed(client, spec).await?;
    Ok(Some((owner, deployed)))
}

/// The user's own key admits a receiver too, if it owns the application.
async fn find_with_default_key(client: &Client, app: &str) -> Option<(Owner, OwnedApp)> {
    let owner = Owner::load_default().ok()??;
    let full = owner.app(app).ok()?.to_string();
    // A short name means what the node resolves it to, which may be another owner's application.
    if app != full && view_of(client, app).await.ok()?.app != full {
        return None;
    }
    let deployed = owner.find(client, &full).await.ok()?;
    Some((owner, deployed))
}

fn spec_for(name: &str, args: &BridgeArgs) -> Result<Spec, SpecError> {
    let kind = if args.both {
        AppKind::MultiSender
    } else {
        AppKind::Multicast
    };
    let mut spec = Spec::new(name, kind, 1)?;
    spec.sla.reliability = args.reliability.unwrap_or(RELIABILITY_DEFAULT);
    spec.sla.deadline_ms = args.within.unwrap_or(WITHIN_MS_DEFAULT);
    spec.sla.latency_ms = spec.sla.deadline_ms;
    spec.access = Some(Access::OWNER_ONLY);
    spec.add_default_delivery();
    if args.signed {
        spec.delivery = Some(Delivery {
            signed: true,
            ..Delivery::default_for(spec.class())
        });
    }
    spec.check()?;
    Ok(spec)
}

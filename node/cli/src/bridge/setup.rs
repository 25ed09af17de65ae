//! Finds or deploys the application of a bridge, and the permit to use it.

use opus_apps::{Access, AppKind, Delivery, PermitRole, Spec, SpecError};
use opus_ipc::{client::Client, message::Proto};

use super::{address::Address, args::BridgeArgs};
use crate::{
    exit::Failure,
    owner::{Owner, parse_permit},
    source::{SourceOptions, require_users},
};

/// Default of `--within`, ms.
const WITHIN_MS_DEFAULT: u32 = 150;

/// Default of `--reliability` for datagrams, and with `--within`.
const RELIABILITY_DEFAULT: f64 = 0.999;

/// The application of a bridge.
#[derive(Debug)]
pub(super) struct Setup {
    /// Its name; the full one if the owner's key was used.
    pub(super) app: String,
    pub(super) permit: Option<Vec<u8>>,
    /// Whether the owner has to admit another sending node.
    restricts_senders: bool,
}

impl Setup {
    /// Deploys the application for `--in`, unless it exists or a permit is given.
    ///
    /// Errors: the key is unreadable or belongs to another owner; the node refuses the spec.
    pub(super) async fn new(client: &Client, args: &BridgeArgs) -> Result<Self, Failure> {
        let mut setup = Self {
            app: args.app.clone(),
            permit: args.permit.as_deref().map(parse_permit).transpose()?,
            restricts_senders: false,
        };
        let asked = args.audience.resolve(client).await?;
        if asked.is_some() && args.input.is_none() {
            return Err(Failure::usage(
                "--to chooses the receivers, so it needs --in",
            ));
        }

        let deployed = match (&args.key, args.input.is_some()) {
            _ if setup.permit.is_some() => None,
            (key, true) => {
                let name = args.app.split('.').next().unwrap_or_default();
                let spec =
                    spec_for(name, args).map_err(|error| Failure::usage(error.to_string()))?;
                let source = SourceOptions {
                    app: &args.app,
                    key: key.as_deref(),
                    audience: &args.audience,
                };
                source.deploy(client, spec).await?
            }
            (Some(key), false) => {
                let owner = Owner::load(key)?;
                let deployed = owner.find(client, &args.app).await?;
                Some((owner, deployed))
            }
            (None, false) => Owner::find_default(client, &args.app).await,
        };
        if let (Some(asked), None) = (asked, &deployed) {
            require_users(client, &args.app, &asked).await?;
        }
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
            setup.restricts_senders = deployed.spec.requires(PermitRole::Send);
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
        match (self.restricts_senders, both) {
            (_, false) => format!("  receivers:  {command}"),
            (false, true) => format!("  the other side:  {command} --both"),
            (true, true) => format!(
                "  the other side:  {command} --both\n  \
                 to admit it:     opus-node app access {app} --role send --add MACHINE"
            ),
        }
    }
}

fn spec_for(name: &str, args: &BridgeArgs) -> Result<Spec, SpecError> {
    let kind = if args.both {
        AppKind::MultiSender
    } else {
        AppKind::Multicast
    };
    let mut spec = Spec::new(name, kind, 1)?;
    let is_tcp = args.input.is_some_and(|at| at.proto == Proto::Tcp);
    let is_complete = is_tcp && args.within.is_none();
    let default = if is_complete {
        1.0
    } else {
        RELIABILITY_DEFAULT
    };
    spec.sla.reliability = args.reliability.unwrap_or(default);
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

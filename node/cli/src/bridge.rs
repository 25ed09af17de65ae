//! `bridge`: carries the UDP or TCP traffic of unmodified programs as frames.
//!
//! `--in` is a source and `--out` a sink. With `--both`, each side is a source on one flow and a
//! sink of the other, so neither receives its own frames.

mod address;
mod args;
mod pump;
mod queue;
mod setup;
mod socket;
mod stats;
mod tcp;
mod udp;

use std::{future::pending, time::Duration};

use opus_apps::{AppKind, Spec};
use opus_ipc::{
    client::{Client, Receiver, Sender},
    message::{As, AttachParams},
};
use opus_model::Class;
use serde_json::json;
use tokio::time::{sleep, timeout};

pub(super) use self::args::BridgeArgs;
use self::{
    address::Address,
    pump::{Carried, REPLY_FLOW, STREAM_FLOW, Uplink},
    queue::queue,
    setup::Setup,
    socket::Socket,
};
use super::{
    args::Global,
    connect::{lease, spec_of},
    exit::{Exit, Failure},
    output::warn,
    session::{self, Session},
};

/// After a signal, the time for queued data to leave, in each direction.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Carries traffic until a signal arrives.
pub(super) fn bridge(global: &Global, args: &BridgeArgs) -> Result<Exit, Failure> {
    session::run(global, &args.session, async |session| {
        let address = args.input.or(args.out).expect("the parser requires one");
        let (socket, at) = Socket::open(address, args.input.is_some()).await?;
        let client = session.connect().await?;
        let setup = Setup::new(&client, args).await?;
        let ends = Ends::attach(session, &client, &setup, args).await?;
        let fields = json!({"app": ends.app, "at": at.socket.to_string()});
        session.event("ready", fields, &describe(&ends, &setup, at, args));
        Box::pin(ends.carry(session, &client, &socket, args)).await
    })
}

/// The attachments of a bridge.
struct Ends {
    /// The full name.
    app: String,
    spec: Spec,
    sender: Option<Sender>,
    receiver: Option<Receiver>,
}

impl Ends {
    async fn attach(
        session: &Session,
        client: &Client,
        setup: &Setup,
        args: &BridgeArgs,
    ) -> Result<Self, Failure> {
        let is_in = args.input.is_some();
        let (sent_flow, received_flow) = if is_in {
            (STREAM_FLOW, REPLY_FLOW)
        } else {
            (REPLY_FLOW, STREAM_FLOW)
        };
        let params = |app: &str, role| {
            let mut params = AttachParams::new(app, role);
            (params.lease, params.permit) = (lease(), setup.permit.clone());
            params
        };
        let (mut app, mut sender, mut receiver) = (setup.app.clone(), None, None);
        if !is_in || args.both {
            // On a shared connection, a stale id of the sender could name this attachment.
            let (client, params) = (session.connect().await?, params(&app, As::Sink));
            let sink = Receiver::attach(client, params, received_flow).await?;
            sink.app().clone_into(&mut app);
            receiver = Some(sink);
        }
        if args.both {
            check_carries_replies(&read_spec(client, &app).await?, &app)?;
        }
        if is_in || args.both {
            let source =
                Sender::attach(client.clone(), params(&app, As::Source), sent_flow).await?;
            app.clone_from(&source.attached().app);
            sender = Some(source);
        }
        let spec = read_spec(client, &app).await?;
        if args.signed && !spec.is_signed() {
            let message = format!("{app} was deployed without signed frames, which cannot change");
            return Err(Failure::failed(message).help("use --signed with a new name"));
        }
        Ok(Self {
            app,
            spec,
            sender,
            receiver,
        })
    }

    async fn carry(
        mut self,
        session: &Session,
        client: &Client,
        socket: &Socket,
        args: &BridgeArgs,
    ) -> Result<(), Failure> {
        warn_of_unused_options(&self.spec, args);
        let (producer, queue) = queue();
        let age_max = match self.spec.class() {
            Class::Timed { deadline } => Some(deadline),
            Class::Complete => None,
        };
        let serve = socket.serve(
            self.sender.is_some().then_some(producer),
            self.receiver.is_some(),
        );
        let (uploaded, downloaded) = (Carried::default(), Carried::default());
        let up = async {
            let stop = session.defer_stop();
            let Some(sender) = self.sender else {
                stop.await;
                return Ok(());
            };
            Uplink {
                sender,
                queue,
                age_max,
            }
            .run(stop, &uploaded)
            .await
        };
        let down = async {
            match &mut self.receiver {
                Some(receiver) => pump::deliver(receiver, socket, &downloaded).await,
                None => pending().await,
            }
        };
        let stream = if args.input.is_some() {
            &uploaded
        } else {
            &downloaded
        };
        let stop = session.defer_stop();
        tokio::select! {
            done = up => done?,
            done = down => done?,
            () = async { stop.await; sleep(STOP_TIMEOUT).await } => {
                warn("stopped before the last data was confirmed; receivers may lack it");
            }
            never = serve => match never {},
            never = stats::report(session, client, (&self.app, self.spec), stream, socket) => {
                match never {}
            }
        }
        drop(timeout(STOP_TIMEOUT, socket.close()).await);

        match &self.receiver {
            Some(receiver) if receiver.is_complete() && receiver.counts().missing > 0 => {
                Err(Failure::failed(pump::describe_holes(receiver)))
            }
            _ => Ok(()),
        }
    }
}

async fn read_spec(client: &Client, app: &str) -> Result<Spec, Failure> {
    spec_of(client, app).await.ok_or_else(|| {
        Failure::failed(format!("cannot read the spec of {app}"))
            .help(format!("opus-node app show {app}"))
    })
}

/// Errors: the application has one source, so it cannot carry replies.
fn check_carries_replies(spec: &Spec, app: &str) -> Result<(), Failure> {
    if spec.kind == AppKind::MultiSender && spec.has_many_senders() {
        return Ok(());
    }
    let message = format!("{app} has only one source, so it cannot carry the replies of --both");
    let help = "opus-node bridge NEW-NAME --in ADDRESS --both";
    Err(Failure::failed(message).help(help))
}

/// `--within` and `--reliability` only describe a new application.
fn warn_of_unused_options(spec: &Spec, args: &BridgeArgs) {
    let differs = |it: f64| (it - spec.sla.reliability).abs() > 1e-6;
    if args.within.is_some_and(|ms| ms != spec.sla.deadline_ms)
        || args.reliability.is_some_and(differs)
    {
        warn(&format!(
            "the deployed spec promises {}; change it with: opus-node app tune",
            stats::promise(spec)
        ));
    }
}

/// The text of the event `ready`.
fn describe(ends: &Ends, setup: &Setup, at: Address, args: &BridgeArgs) -> String {
    let (app, promise) = (&ends.app, stats::promise(&ends.spec));
    if args.input.is_none() {
        return format!("{app}: frames go to {at}; {promise} promised");
    }
    let other_side = setup.other_side(app, at, args.both);
    format!("{app}: frames come from {at}; {promise} promised\n{other_side}")
}

//! `send`: offers files and folders to an audience, and waits until all of it has them.

mod display;

use std::{path::PathBuf, time::Duration};

use opus_apps::{Circle, PeerName};
use opus_core::{NodeId, codec};
use opus_fetch::{
    Digest,
    offer::{Offer, RECEIVERS_MAX},
};
use opus_ipc::client::Client;
use opus_transfer::{LocalTree, Recipient, RecipientState, SendTerms, SentItem, begin_run};
use serde_json::json;
use tokio::{task::spawn_blocking, time::Instant};

use self::display::SendDisplay;
use super::{
    args::Global,
    audience::Population,
    exit::{Exit, Failure},
    identify::parse_node,
    output::{Output, duration, warn},
    progress::ProgressStyle,
    session::SessionArgs,
    slowed,
    transfer::{describe, parse_wait, summary},
};
use crate::sys::stdio::RawInput;

/// The machines that a message names.
const NAMED_MAX: usize = 20;

/// Options of `send`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct SendArgs {
    /// Files and folders; `-` is standard input, which arrives as the file `stdin`
    #[arg(value_name = "PATH", required = true)]
    paths: Vec<PathBuf>,
    /// Who gets them: machines, groups or members (all but guests), with commas between
    #[arg(long, value_name = "WHO", required = true)]
    to: Vec<String>,
    /// Give up on a machine that does not start to receive in this time, such as 30s or 2h
    #[arg(long, value_name = "TIME", value_parser = parse_wait)]
    wait: Option<Duration>,
    #[command(flatten)]
    session: SessionArgs,
}

pub(super) async fn send(
    global: &Global,
    args: &SendArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let started = Instant::now();
    let client = args
        .session
        .connect(global, args.session.duration())
        .await?;
    let me = parse_node(&client.welcome().node)?;
    let population = Population::read(&client).await?;
    let mut recipients = recipients(&client, &population, me, &args.to.join(",")).await?;

    let item_of = |path: &PathBuf| match path.to_str() {
        Some("-") => SentItem::Input(Box::new(RawInput)),
        _ => SentItem::Path(path.clone()),
    };
    let items = args.paths.iter().map(item_of).collect();
    let listing = spawn_blocking(|| LocalTree::of_sender(items));
    let mut display = SendDisplay::new(ProgressStyle::detect(output.is_json()), me);
    let mut tree = display
        .while_reading(listing)
        .await
        .expect("listing does not panic")?;
    for path in tree.special() {
        warn(&format!(
            "{} is a socket, pipe or device, and is left out",
            path.display()
        ));
    }

    let random = opus_keys::random_secret().map_err(|error| Failure::failed(error.to_string()))?;
    let new_run = u64::from_be_bytes(*random.first_chunk().expect("32 bytes"));
    let terms = SendTerms {
        me,
        run: begin_run(&client, key_of(args)?, new_run).await?,
        wait: args.wait,
        patience: args.session.silence(),
    };
    let offer = Offer::of(tree.manifest(), Vec::new());
    slowed::watch(&client, slowed::SENDING);
    let report = |all: &[Recipient]| display.update(all, offer.bytes);
    opus_transfer::send(&client, terms, &mut tree, &mut recipients, report).await?;
    drop(display);

    let ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    conclude(output, &population, &offer, &recipients, ms)
}

/// The machines of the audience `text` at this moment, those that are online first.
async fn recipients(
    client: &Client,
    population: &Population,
    me: NodeId,
    text: &str,
) -> Result<Vec<Recipient>, Failure> {
    let view = &population.view;
    // A guest lists only itself, so it cannot check the ids of others.
    let audience = if view.guests.contains(&me) {
        let audience = population.audience(client, text).await?;
        if audience.circle == Circle::Members || !audience.groups.is_empty() {
            let message = "a guest cannot list the members or a group";
            return Err(Failure::usage(message).help("name each machine by its id"));
        }
        audience
    } else {
        population.grantees(client, text).await?
    };
    if audience.resolved(view.is_closed).circle == Circle::Anyone {
        let message = "`send` waits for all of its audience, so that cannot be anyone";
        return Err(Failure::usage(message).help("name machines, groups or members"));
    }

    let mut nodes = Vec::new();
    for machine in population.machines.iter().filter(|line| line.is_current()) {
        let node = parse_node(&machine.peer)?;
        if audience.includes(node, view) && !audience.machines.contains(&node) {
            nodes.push((!machine.online, node));
        }
    }
    nodes.extend(audience.machines.iter().map(|&node| (false, node)));
    nodes.retain(|&(_, node)| node != me);
    nodes.sort_unstable();

    if !(1..=RECEIVERS_MAX).contains(&nodes.len()) {
        let count = nodes.len();
        let message =
            format!("{text} has {count} other machines; `send` takes 1 to {RECEIVERS_MAX}");
        return Err(Failure::usage(message).help("opus-node members"));
    }
    let recipient_of = |(_, node)| Recipient {
        node,
        is_guest: view.guests.contains(&node),
        state: RecipientState::Waiting,
        problem: None,
    };
    Ok(nodes.into_iter().map(recipient_of).collect())
}

/// Identifies the command, so that it continues after an interruption.
fn key_of(args: &SendArgs) -> Result<Digest, Failure> {
    let mut paths = Vec::new();
    for path in &args.paths {
        let whole = std::path::absolute(path).map_err(Failure::cannot("find", path))?;
        paths.push(Digest::of(whole.as_os_str().as_encoded_bytes()));
    }
    Ok(Digest::of(&codec::encode(&(paths, &args.to))))
}

/// Prints the result. Errors: a machine lacks the transfer.
fn conclude(
    output: &mut Output,
    population: &Population,
    offer: &Offer,
    recipients: &[Recipient],
    ms: u64,
) -> Result<Exit, Failure> {
    let (whole, lacking): (Vec<_>, Vec<_>) =
        (recipients.iter()).partition(|recipient| recipient.state == RecipientState::Whole);
    let line_of = |recipient: &Recipient| {
        json!({
            "peer": PeerName(recipient.node).to_string(),
            "name": population.name_of(recipient.node),
            "whole": recipient.state == RecipientState::Whole,
            "problem": recipient.problem,
        })
    };
    let mut value = summary(offer, ms);
    value["receivers"] = recipients.iter().map(line_of).collect();

    output.result(&value, |to| {
        if whole.is_empty() {
            return Ok(());
        }
        let machines = match whole.len() {
            0..=NAMED_MAX => display::list(&whole, ", "),
            count => format!("{count} machines"),
        };
        writeln!(
            to,
            "sent {} to {machines} in {}",
            describe(offer),
            duration(ms)
        )
    })?;
    if lacking.is_empty() {
        return Ok(Exit::Done);
    }

    let causes = lacking.iter().map(|recipient| {
        let cause = recipient.problem.as_deref();
        let cause = cause.unwrap_or("no `receive` has completed it in time");
        format!(
            "\n  {}: {}",
            PeerName(recipient.node),
            opus_text::terminal::line(cause)
        )
    });
    let is_late = |recipient: &&Recipient| recipient.state == RecipientState::TimedOut;
    let exit = if lacking.iter().all(is_late) {
        Exit::TimedOut
    } else {
        Exit::Failed
    };
    let message = format!(
        "these machines lack the transfer:{}",
        causes.collect::<String>()
    );
    Err(Failure::new(exit, message).help(format!(
        "send it again with --to {}, and run `opus-node receive` there",
        display::list(&lacking, ",")
    )))
}

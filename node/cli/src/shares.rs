//! `shares`, and `--keep` of `share` and `forward`: commands that the node runs at each start.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    time::Duration,
};

use clap::{Args, Parser, Subcommand};
use opus_api::service::KeptRun;
use opus_ipc::{
    client::Client,
    message::{Empty, Role, ShareKeep, ShareLine, ShareState},
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{
    args::Global,
    connect::connect,
    exit::{Exit, Failure},
    forward::{self, ForwardArgs},
    output::{IS_IN_NODE, Output, note, table, warn},
    session::{Session, SessionArgs, run_in_node},
    share::{self, ShareArgs, lookup::is_private},
};

/// Pause before a failed command starts again.
const RETRY_PAUSE: Duration = Duration::from_secs(3);

/// Minimum time between two logged cuts, because all clients can be cut at once.
const CUT_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Options of `shares`.
#[derive(Args, Clone, Debug)]
pub(super) struct SharesArgs {
    #[command(subcommand)]
    command: Option<SharesCommand>,
}

#[derive(Clone, Debug, Subcommand)]
enum SharesCommand {
    /// End a kept share or forward, and remove it
    Stop {
        /// Its name in the list
        name: String,
    },
}

#[derive(Debug, Parser)]
#[command(no_binary_name = true)]
enum KeptCommand {
    Share(ShareArgs),
    Forward(ForwardArgs),
}

/// The earlier events of a kept command.
#[derive(Debug, Default)]
struct SeenEvents {
    /// The cause for each failing port.
    unhealthy: BTreeMap<String, String>,
    cut_at: Option<Instant>,
}

pub(super) async fn shares(
    global: &Global,
    args: &SharesArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    if let Some(SharesCommand::Stop { name }) = &args.command {
        client.stop_share(name).await?;
        output.done(&Empty {}, |to| writeln!(to, "{name} is stopped"))
    } else {
        let all = client.shares().await?;
        output.done(&all, |to| show(to, &all.shares))
    }
}

fn show(to: &mut dyn Write, lines: &[ShareLine]) -> io::Result<()> {
    if lines.is_empty() {
        return writeln!(to, "nothing is kept; add --keep to share or forward");
    }
    let rows = lines.iter().cloned().map(|line| {
        let ports = describe_ports(&line);
        let path = line.path.unwrap_or_else(|| "-".to_owned());
        vec![
            line.name,
            line.kind,
            line.state.to_string(),
            path,
            line.app,
            ports,
        ]
    });
    table(
        to,
        &["NAME", "KIND", "STATE", "PATH", "SERVICE", "PORTS"],
        rows,
    )?;
    for line in lines {
        if let Some(why) = &line.why {
            writeln!(to, "{}: {why}", line.name)?;
        }
    }
    Ok(())
}

fn describe_ports(line: &ShareLine) -> String {
    let ports = line.ports.join(" ");
    if line.listen.is_empty() {
        return ports;
    }
    format!("{ports} at {}", line.listen.join(" "))
}

/// Lets the node keep `command`, and prints the commands that it replaces.
async fn keep(client: &Client, command: &ShareKeep) -> Result<ShareLine, Failure> {
    let before = client.shares().await?.shares;
    let line = client.keep_share(command).await?;
    let after = client.shares().await?.shares;
    for old in before {
        let ShareLine { name, kind, .. } = &old;
        let ports = describe_ports(&old);
        if *name == line.name && ports == describe_ports(&line) {
            note(&format!(
                "{name} was already kept with these ports; this command's options apply"
            ));
        } else if *name == line.name || after.iter().all(|it| it.name != *name) {
            note(&format!(
                "replaced the kept {kind} {name}, which had {ports}"
            ));
        }
    }
    Ok(line)
}

pub(super) async fn keep_share(
    global: &Global,
    args: &ShareArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    args.validate()?;
    let client = connect_as_admin(global, &args.session).await?;
    let (command, instructions) = share::to_kept(&client, args).await?;
    let is_marked = command.options.iter().any(|option| option == "--private");
    let is_private = is_marked || is_private(&client, &command.app).await;
    report_kept(
        &keep(&client, &command).await?,
        is_private,
        &instructions,
        output,
    )
}

pub(super) async fn keep_forward(
    global: &Global,
    args: &ForwardArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    args.validate()?;
    let client = connect_as_admin(global, &args.session).await?;
    let line = keep(&client, &forward::to_kept(&client, args).await?).await?;
    let text = format!("{} leads to {}", line.listen.join(", "), line.app);
    report_kept(&line, is_private(&client, &line.app).await, &text, output)
}

/// Fails before a key is created or a service deployed in vain.
async fn connect_as_admin(global: &Global, args: &SessionArgs) -> Result<Client, Failure> {
    let client = args.connect(global, args.duration()).await?;
    if client.welcome().role != Role::Admin {
        let failure = Failure::new(Exit::Denied, "--keep needs the admin role");
        return Err(failure.help("run it as the node's user, or join the group opus-admin"));
    }
    Ok(client)
}

fn report_kept(
    line: &ShareLine,
    is_private: bool,
    text: &str,
    output: &mut Output,
) -> Result<Exit, Failure> {
    if let Some(why) = &line.why {
        warn(why);
    }
    let mut event = json!(line);
    event["event"] = json!(line.state);
    event["private"] = json!(is_private);
    let name = &line.name;
    output.item(&event, |to| {
        writeln!(
            to,
            "{text}\nthe node keeps it; to end it: opus-node shares stop {name}"
        )
    })?;
    Ok(Exit::Done)
}

/// Runs a kept command inside the node until it must end, and again after each failure.
pub(super) fn run_kept(run: &KeptRun) {
    IS_IN_NODE.set(true);
    let mut pause = Duration::ZERO;
    while !run.stop.is_cancelled() {
        let mut seen = SeenEvents::default();
        let mut has_started = false;
        let ended = run_in_node(
            run.socket.display().to_string(),
            run.stop.cancelled(),
            |event| record_event(run, &mut seen, event),
            async |session| {
                has_started = true;
                sleep(pause).await;
                serve(session, &run.command).await
            },
        );
        if let Err(failure) = ended
            && !run.stop.is_cancelled()
        {
            let help = failure.help.map(|help| format!("; try: {help}"));
            set_state(
                run,
                ShareState::Failed,
                Some(failure.message + &help.unwrap_or_default()),
            );
        }
        if !has_started {
            // A process without descriptors cannot create the runtime, which has the timers.
            std::thread::park_timeout(RETRY_PAUSE);
        }
        pause = RETRY_PAUSE;
    }
}

async fn serve(session: &Session, command: &ShareKeep) -> Result<(), Failure> {
    let mut words = vec![&command.kind];
    words.extend((command.kind == "forward").then_some(&command.app));
    words.extend(command.ports.iter().chain(&command.options));
    match KeptCommand::try_parse_from(words) {
        Ok(KeptCommand::Share(mut args)) => {
            args.keep = true;
            share::serve_kept(session, &command.app, &args).await
        }
        Ok(KeptCommand::Forward(args)) => forward::serve(session, &args).await,
        Err(error) => Err(Failure::usage(
            error.to_string().lines().next().unwrap_or_default(),
        )),
    }
}

/// Derives a command's state from its events.
fn record_event(run: &KeptRun, seen: &mut SeenEvents, event: &Value) {
    let text = |key: &str| event[key].as_str().unwrap_or_default();
    let port = format!("{}/{}", event["port"], text("proto"));
    match text("event") {
        "ready" => {
            let listen = serde_json::from_value(event["listen"].clone()).unwrap_or_default();
            run.line.send_modify(|line| line.listen = listen);
        }
        "unhealthy" => drop(seen.unhealthy.insert(port, text("why").to_owned())),
        "healthy" => drop(seen.unhealthy.remove(&port)),
        "path" | "waiting" => {
            let path = event["via"].as_str().unwrap_or("waiting").to_owned();
            return run.line.send_modify(|line| line.path = Some(path));
        }
        "cut"
            if seen
                .cut_at
                .is_none_or(|at| at.elapsed() >= CUT_LOG_INTERVAL) =>
        {
            seen.cut_at = Some(Instant::now());
            return tracing::info!(app = run.command.app, why = text("why"), "connection cut");
        }
        _ => return,
    }
    match seen.unhealthy.values().next() {
        Some(why) => set_state(run, ShareState::Unhealthy, Some(why.clone())),
        None => set_state(run, ShareState::Ready, None),
    }
}

fn set_state(run: &KeptRun, state: ShareState, why: Option<String>) {
    run.line.send_modify(|line| {
        if why.is_some() && why != line.why {
            tracing::warn!(
                name = line.name,
                why,
                "kept {} is out of service",
                line.kind
            );
        }
        if state == ShareState::Failed {
            line.listen.clear();
            line.path = None;
        }
        line.state = state;
        line.why = why;
    });
}

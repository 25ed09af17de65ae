//! Programs of applications: their digests, what they print, and the hidden verb by which the node
//! starts them.

use std::{
    fs::File,
    path::{Path, PathBuf},
};

use clap::Args;
use data_encoding::HEXLOWER;
use opus_apps::{Component, SignedApp, Spec};
use opus_fetch::Digest;
use opus_ipc::{
    client::Client,
    message::{AppLogs, AppProgram, LogItem},
};
use serde_json::json;

use super::{
    args::{Global, SignedArgs},
    connect::connect,
    exit::{Exit, Failure},
    output::Output,
};
use crate::{
    config::programs as approved,
    programs,
    runner::{self, confine, launch::Launch},
};

/// `app logs`
#[derive(Args, Clone, Debug)]
pub(super) struct LogsArgs {
    /// name or name.owner
    pub(super) app: String,
    /// Go on until interrupted
    #[arg(short, long)]
    pub(super) follow: bool,
}

/// `component`: what the node tells the process that becomes a component.
#[derive(Args, Clone, Debug)]
pub(super) struct ComponentArgs {
    /// Only tell what this system cannot do
    #[arg(long)]
    probe: bool,
    /// The program
    #[arg(long, required_unless_present = "probe")]
    program: Option<PathBuf>,
    /// Its digest
    #[arg(long, default_value = "")]
    digest: String,
    /// Slots that it has
    #[arg(long, default_value_t = 1)]
    slots: u32,
    /// Slots that it may get
    #[arg(long, default_value_t = 1)]
    slots_max: u32,
    /// Limit on its files, bytes
    #[arg(long, default_value_t = runner::DISK_PER_SLOT)]
    disk_bytes: u64,
    /// The directory of its group
    #[arg(long)]
    group: Option<PathBuf>,
    /// A file besides that it may read
    #[arg(long)]
    read: Option<PathBuf>,
    /// The node's process
    #[arg(long, default_value_t = 0)]
    parent: i32,
    /// What it is started with
    #[arg(last = true)]
    args: Vec<String>,
}

/// Becomes a component. Returns only if it cannot.
pub(super) fn component(args: &ComponentArgs, output: &mut Output) -> Result<Exit, Failure> {
    let failed = |why: String| Failure::new(Exit::Failed, why);
    if args.probe {
        let missing = confine::probe().map_err(|error| failed(error.to_string()))?;
        output.result(&missing, |to| {
            missing.iter().try_for_each(|what| writeln!(to, "{what}"))
        })?;
        return Ok(Exit::Done);
    }
    let digest = approved::digest(&args.digest);
    let launch = Launch {
        program: args.program.clone().unwrap_or_default(),
        digest: digest.ok_or_else(|| Failure::usage("--digest must be one"))?,
        read: args.read.clone(),
        args: args.args.clone(),
        slots: args.slots,
        slots_max: args.slots_max,
        disk_bytes: args.disk_bytes,
        group: args.group.clone(),
        parent: args.parent,
    };
    match confine::launch(&launch) {
        Err(error) => Err(failed(error.to_string())),
    }
}

/// Prints the digest of a program, for the owner's spec and for operators who approve it.
pub(super) fn digest(file: &Path, output: &mut Output) -> Result<Exit, Failure> {
    let unread = |error| Failure::usage(format!("cannot read {}: {error}", file.display()));
    let path = std::path::absolute(file).map_err(unread)?;
    let mut opened = File::open(&path).map_err(unread)?;
    let digest = HEXLOWER.encode(&runner::digest(&opened).map_err(unread)?);
    let wasm = programs::is_wasm(&mut opened).map_err(unread)?;
    let start = if wasm { "wasm" } else { "native" };
    let document = json!({"file": path, "digest": digest, "start": start});
    // A text of TOML is written as one of JSON.
    let shown = document["file"].to_string();
    let approve = if wasm {
        "wasm = [\"any\"]".to_owned()
    } else {
        format!("[[apps.approved]]\n    path = {shown}\n    digest = \"{digest}\"")
    };
    output.result(&document, |to| {
        writeln!(
            to,
            "{digest}\n  for the spec of its application:\n    components = [{{ start = \
             \"{start}\", digest = \"{digest}\" }}]\n  for the configuration of a node that may \
             run it:\n    [apps]\n    run = \"approved\"\n    {approve}"
        )
    })?;
    Ok(Exit::Done)
}

/// Gives the node the program of `--program`, if that is one which the signed spec names.
pub(super) async fn bring(
    client: &Client,
    args: &SignedArgs,
    signed: &[u8],
) -> Result<(), Failure> {
    let Some(file) = &args.program else {
        return Ok(());
    };
    let shown = file.display();
    let read = std::fs::read(file);
    let program = read.map_err(|error| Failure::usage(format!("cannot read {shown}: {error}")))?;
    let digest = Digest::of(&program).0;
    let signed = SignedApp::decode(signed).ok();
    let spec = signed.and_then(|signed| Spec::from_cbor(signed.spec_bytes()).ok());
    // What is no spec the node itself refuses.
    let components = spec.map(|spec| spec.components);
    if components.is_some_and(|components| !components.contains(&Component::Wasm(digest))) {
        let message = format!("the spec does not name {shown} as a component");
        return Err(Failure::usage(message).help(format!("opus-node app digest {shown}")));
    }
    if !args.dry_run {
        client.call(&AppProgram { program }).await?;
    }
    Ok(())
}

/// Prints what the components of an application printed at the node.
pub(super) async fn logs(
    global: &Global,
    args: &LogsArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    let params = AppLogs {
        app: args.app.clone(),
        follow: Some(args.follow),
    };
    let mut items = client.watch(&params).await?;
    while let Some(item) = items.next().await {
        let item = item?;
        output.item(&item, |to| match &item {
            LogItem::Line(line) => writeln!(to, "{}", line.line),
            LogItem::Lost(n) => writeln!(to, "..     {n} lines were left out"),
        })?;
    }
    Ok(Exit::Done)
}

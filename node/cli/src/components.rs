//! `app digest`, `app logs`, and the hidden subcommand `component`, which starts a component.

use std::path::Path;

use clap::Args;
use data_encoding::HEXLOWER;
use opus_api::page::words;
use opus_apps::{Component, SignedApp, Spec};
use opus_fetch::Digest;
use opus_ipc::{
    client::Client,
    message::{AppLogs, AppProgram, LogItem},
};
use opus_runner::{confine, launch::Launch};
use opus_runtime::programs;
use serde_json::json;

use super::{
    app_args::{LogsArgs, SignedArgs},
    args::Global,
    connect::connect,
    exit::{Exit, Failure},
    output::Output,
};

/// Options of `component`, which the node passes to a new component process.
#[derive(Args, Clone, Debug)]
pub(super) struct ComponentArgs {
    /// List the sandbox features that this system lacks, and exit
    #[arg(long)]
    probe: bool,
    /// Process id of the node
    #[arg(long, default_value_t = 0)]
    parent: i32,
    #[command(flatten)]
    launch: Launch,
}

/// Replaces this process with the sandboxed program. Returns only on failure or for `--probe`.
pub(super) fn component(args: &ComponentArgs, output: &mut Output) -> Result<Exit, Failure> {
    if args.probe {
        let missing = confine::probe().map_err(|error| Failure::failed(error.to_string()))?;
        return output.done(&missing, |to| {
            missing.iter().try_for_each(|what| writeln!(to, "{what}"))
        });
    }
    match confine::launch(&args.launch, args.parent) {
        Err(error) => Err(Failure::failed(error.to_string())),
    }
}

/// Prints the digest of a program, with snippets for a spec and for `apps.approved`.
pub(super) fn digest(file: &Path, output: &mut Output) -> Result<Exit, Failure> {
    let unread = |error| Failure::usage(format!("cannot read {}: {error}", file.display()));
    let path = std::path::absolute(file).map_err(unread)?;

    let mut opened = opus_text::file::open(&path).map_err(unread)?;
    let digest = HEXLOWER.encode(&opus_runner::digest(&opened).map_err(unread)?);
    let wasm = programs::is_wasm(&mut opened).map_err(unread)?;
    let start = if wasm { "wasm" } else { "native" };
    let document = json!({"file": path, "digest": digest, "start": start});
    // A JSON string is also a valid TOML string.
    let shown = document["file"].to_string();
    let approve = if wasm {
        "wasm = [\"any\"]".to_owned()
    } else {
        format!("[[apps.approved]]\n    path = {shown}\n    digest = \"{digest}\"")
    };
    output.done(&document, |to| {
        writeln!(
            to,
            "{digest}\n  for the spec of its application:\n    components = [{{ start = \
             \"{start}\", digest = \"{digest}\" }}]\n  for the configuration of a node that may \
             run it:\n    [apps]\n    run = \"approved\"\n    {approve}"
        )
    })
}

/// Uploads the file of `--program` to the node. Errors: the signed spec does not name it.
pub(super) async fn upload_program(
    client: &Client,
    args: &SignedArgs,
    signed: &[u8],
) -> Result<(), Failure> {
    let Some(file) = &args.program else {
        return Ok(());
    };
    let shown = file.display();
    let read = opus_text::file::read(file, opus_fetch::module::ITEM_BYTES_MAX);
    let program = read.map_err(|error| {
        let is_large = error.kind() == std::io::ErrorKind::FileTooLarge;
        let exit = if is_large { Exit::Failed } else { Exit::Usage };
        Failure::new(exit, format!("cannot read {shown}: {error}"))
    })?;
    let digest = Digest::of(&program).0;
    let signed = SignedApp::decode(signed).ok();
    let spec = signed.and_then(|signed| Spec::from_cbor(signed.spec_bytes()).ok());
    // An invalid spec is left for the node to reject.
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

/// Prints the output of an application's components at the node.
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
    let own = opus_apps::PeerName(client.welcome().id).to_string();
    let mut items = client.watch(&params).await?;
    while let Some(item) = items.next().await {
        let item = item?;
        let text = match &item {
            _ if output.is_json() => {
                output.item(&item, |_| Ok(()))?;
                continue;
            }
            LogItem::Line(line) if line.at != own => {
                let node = super::naming::shown(&line.at);
                let node = if node == line.at {
                    words::short_id(&node)
                } else {
                    &node
                };
                format!("[{node}] {}\n", line.line)
            }
            LogItem::Line(line) => format!("{}\n", line.line),
            LogItem::Lost(n) => format!("..     {n} lines skipped\n"),
        };

        // The component's own text keeps its ids.
        output.bytes(text.as_bytes())?;
        output.flush()?;
    }
    Ok(Exit::Done)
}

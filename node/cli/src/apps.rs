//! `app`: creates, signs, deploys and inspects applications.

use std::{
    fs,
    io::{self, Write},
    path::Path,
    time::Duration,
};

use data_encoding::BASE32_NOPAD;
use opus_api::service::clock;
use opus_apps::{AppRef, GrantClaim, SignedGrant, Spec, overlay_of};
use opus_config::{identity::Identity, wall_clock::since_1970};
use opus_ipc::{
    Raw,
    message::{AppLine, AppList, AppRetire},
};
use opus_member::NetworkKey;
use serde_json::json;

use super::{
    access,
    app_args::{AppArgs, AppCommand, AppKind, GrantArgs},
    args::Global,
    components,
    connect::{connect, network, spec_in, view_of},
    executor::blocking,
    exit::{Exit, Failure},
    hosted, limit, market, name,
    network_key::require_closed,
    output::{Output, note, table},
    permit, show, signed_spec, tune,
    versions::{current_spec, deployed, sign_next, unreadable},
};

/// Runs a subcommand of `app`.
pub(super) fn app(global: &Global, args: &AppArgs, output: &mut Output) -> Result<Exit, Failure> {
    match &args.command {
        AppCommand::Init { file, kind, name } => init(file, *kind, name.as_deref(), output),
        AppCommand::Sign { file, key, out } => {
            let key = super::owner::key_or_default(key.as_deref())?;
            signed_spec::sign(global, file, &key, out, output)
        }
        AppCommand::Deploy(args) => blocking(signed_spec::deploy(global, args, false, output)),
        AppCommand::Update(args) => blocking(signed_spec::deploy(global, args, true, output)),
        AppCommand::Tune(args) => blocking(tune::tune(global, args, output)),
        AppCommand::Retire { app, key, dry_run } => {
            let key = super::owner::key_or_default(key.as_deref())?;
            blocking(retire(global, app, &key, *dry_run, output))
        }
        AppCommand::Logs(args) => blocking(components::logs(global, args, output)),
        AppCommand::Digest { file } => components::digest(file, output),
        AppCommand::List => blocking(list(global, output)),
        AppCommand::Grant(args) => grant(global, args, output),
        AppCommand::Permit(args) => permit::permit(global, args, output),
        AppCommand::Access(args) => blocking(access::access(global, args, output)),
        AppCommand::Revoke(args) => blocking(permit::revoke(global, args, output)),
        AppCommand::Ban { app, yes } => {
            let change = limit::BanChange::Add { is_confirmed: *yes };
            blocking(limit::ban(global, app, change, output))
        }
        AppCommand::Unban { app } => {
            blocking(limit::ban(global, app, limit::BanChange::Remove, output))
        }
        AppCommand::Why { app } => blocking(market::why(global, app, output)),
        AppCommand::Show { app } => blocking(show(global, app, output)),
    }
}

/// Writes a template spec. The name defaults to the file's stem.
fn init(
    file: &Path,
    kind: AppKind,
    name: Option<&str>,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let stem = file
        .file_stem()
        .map(|stem| stem.to_string_lossy().into_owned());
    let name = name.map(str::to_owned).or(stem).unwrap_or_default();
    let text = template(&name, kind);
    Spec::from_toml(&text).map_err(|error| {
        Failure::usage(error.to_string()).help("opus-node app init FILE --name NAME")
    })?;
    let mut options = fs::OpenOptions::new();
    let opened = options.write(true).create_new(true).open(file);
    let written = opened.and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(Failure::cannot("write", file))?;
    let document = json!({"file": file, "name": name});
    output.done(&document, |to| {
        let shown = file.display();
        writeln!(
            to,
            "{shown}\n  next: opus-node app sign {shown} --key owner.key --out {name}.app"
        )
    })
}

fn template(name: &str, kind: AppKind) -> String {
    let senders = match kind {
        AppKind::Multicast | AppKind::Unicast => {
            "# send = \"owner\"  # publishers\n\
             # receive = \"any\"  # subscribers; any: all but guests"
        }
        AppKind::MultiSender => {
            "# send = \"any\"  # publishers; any: all but guests\n\
             # receive = \"any\"  # subscribers"
        }
        AppKind::Service => {
            "# serve = \"owner\"  # replicas\n# connect = \"any\"  # clients; any: all but guests"
        }
    };
    let kind = match kind {
        AppKind::Multicast => "multicast",
        AppKind::MultiSender => "multi-sender",
        AppKind::Unicast => "unicast",
        AppKind::Service => "service",
    };
    format!(
        r#"name = "{name}"  # a-z 0-9 -, up to 32
kind = "{kind}"  # multicast | multi-sender | unicast | service
version = 1  # increase with each update

[sla]
latency_ms = 250  # latency target; slower frames count as late
reliability = 0.99  # fraction of frames per sink; at 1.0 none is lost and the source waits
deadline_ms = 1000  # older frames are dropped, if reliability is below 1.0
# knob = 1.5  # maximum ratio of delay to direct delay, 1 to 16; automatic if unset

# Slow, late and returning receivers. At reliability 1.0, these values are the defaults.
# [delivery]
# behind = "wait"  # "wait" for the slowest receiver (files), or "skip" it (public feeds, logs)
# patience_ms = 2000  # wait for a receiver that is gone, then continue without it
# stall_ms = 60000  # the same for one that reads nothing; patience_ms if only that is set
# keep_kib = 8192  # latest frames, kept for late and returning receivers; 0 below reliability 1.0
# keep_s = 60  # how long they are kept, even after the sender has ended

# Who may take each role: machines, groups, "members", "anyone" or "owner", with commas between.
# Version 1 gets these values, and later versions keep the ones in force.
# [access]
{senders}
# serial = 1  # raise it to revoke all earlier permits
"#
    )
}

/// Signs a grant for an application. Works offline.
fn grant(global: &Global, args: &GrantArgs, output: &mut Output) -> Result<Exit, Failure> {
    let mut app = AppRef::from_input(&args.app).map_err(|error| {
        Failure::usage(format!("{}: {error}", args.app)).help("opus-node app list")
    })?;
    if app.owner.is_none() && app.names_owner() {
        let view = blocking(async { Ok(view_of(&connect(global).await?, &args.app).await?) })?;
        app = view.app.parse().unwrap_or(app);
    }
    let Some(owner) = app.owner else {
        let message = format!("{app} has no owner; use name.owner");
        return Err(Failure::usage(message).help("opus-node app list"));
    };
    let now = since_1970();
    if now.as_secs() < clock::BUILT_S {
        return Err(Failure::failed(clock::before_build()).help(clock::FIX));
    }
    let life = Duration::from_secs(86_400 * u64::from(args.days));
    let claim = GrantClaim {
        app: overlay_of(&app.name, &owner),
        scale: args.scale,
        tier: args.tier,
        floor: args.floor,
        until_s: (now + life).as_secs(),
    };
    claim.check().map_err(Failure::usage)?;
    let authority = Identity::load(&args.key)?;
    let text = SignedGrant::sign(claim, &network(global)?, authority.secret()).text();
    let key = BASE32_NOPAD.encode(authority.public()).to_ascii_lowercase();
    let document = json!({"app": app.to_string(), "grant": text, "authority": key});
    output.done(&document, |to| {
        writeln!(to, "for the spec of {app}:\n  grant = \"{text}\"")?;
        writeln!(
            to,
            "for the configuration of all nodes:\n  [market]\n  authority = \"{key}\""
        )
    })
}

/// Deploys the next version of the current spec, marked as retired.
async fn retire(
    global: &Global,
    app: &str,
    key: &Path,
    dry_run: bool,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let owner = Identity::load(key)?;
    let client = connect(global).await?;
    if require_closed(&client).await == Ok(*owner.public()) {
        let key = NetworkKey::new(&client.welcome().network, *owner.secret());
        return name::retire(&client, app, &key, dry_run, output).await;
    }

    let mut spec = current_spec(&client, app, &owner, key).await?;
    let has_store = spec.state.is_some() && !spec.retired;
    spec.retired = true;
    let params = AppRetire {
        signed: sign_next(&client, spec, &owner)?,
        dry_run: dry_run.then_some(true),
    };
    let mut retired = client.call(&params).await?;
    if has_store {
        note(
            "retiring stops the store, and its hosts delete it after 7 days; until then, \
             `opus-node state export NAME --from HOST` saves it",
        );
    }
    retired.quote.why = Some("this version retires the application".to_owned());
    deployed(&client, &params.signed, &retired, dry_run, output).await
}

async fn list(global: &Global, output: &mut Output) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    let apps = client.call(&AppList::default()).await?;
    output.done(&apps, |to| show_list(to, &apps))
}

async fn show(global: &Global, app: &str, output: &mut Output) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    let view = view_of(&client, app).await?;
    let mut document = opus_ipc::json::from_raw(&Raw::of(&view)).map_err(unreadable)?;
    if let (Some(list), Ok(spec)) = (document.pointer_mut("/spec/access/revoked"), spec_in(&view)) {
        *list = json!(show::revoked_names(&spec));
    }
    if let (Some(table), Ok(spec)) = (document.pointer_mut("/spec/state"), spec_in(&view)) {
        *table = json!(spec.state);
    }
    let spec = spec_in(&view).ok().filter(|it| !it.retired);
    if let Some(content) = spec.and_then(|it| it.content) {
        let lines = client
            .content(Some(&view.app))
            .await
            .unwrap_or_default()
            .lines;
        hosted::add_to(&mut document, &lines);
        output.result(&document, |to| {
            writeln!(to, "{}", view.app)?;
            show::show_tables(to, &view)?;
            hosted::show_holders(to, &lines, content.current)
        })?;
    } else {
        output.result(&document, |to| show::view(to, &view))?;
    }
    Ok(Exit::Done)
}

fn show_list(to: &mut dyn Write, apps: &[AppLine]) -> io::Result<()> {
    if apps.is_empty() {
        return writeln!(to, "no applications");
    }
    let head = ["APP", "KIND", "VERSION", "SLOTS HERE", "STATE"];
    let rows = apps.iter().map(|line| {
        let kind = kind_name(line.kind);
        vec![
            line.app.clone(),
            kind.to_owned(),
            line.version.to_string(),
            line.slots.to_string(),
            line.state.clone(),
        ]
    });
    table(to, &head, rows)
}

fn kind_name(kind: opus_ipc::message::Kind) -> &'static str {
    match kind {
        opus_ipc::message::Kind::Multicast => "multicast",
        opus_ipc::message::Kind::MultiSender => "multi-sender",
        opus_ipc::message::Kind::Unicast => "unicast",
        opus_ipc::message::Kind::Service => "service",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_of_each_kind_is_a_valid_spec() {
        for kind in [
            AppKind::Multicast,
            AppKind::MultiSender,
            AppKind::Unicast,
            AppKind::Service,
        ] {
            let spec = Spec::from_toml(&template("ticker", kind)).unwrap();
            assert_eq!((spec.name.as_str(), spec.version), ("ticker", 1));
        }
    }

    #[test]
    fn template_shows_valid_tables_with_their_defaults() {
        let text = template("ticker", AppKind::Multicast).replace("= 0.99", "= 1.0");
        let is_setting = |line: &&str| line.starts_with('[') || line.contains(" = ");
        let lines = text.lines().map(|line| line.trim_start_matches("# "));
        let enabled: Vec<&str> = lines.filter(is_setting).collect();
        let enabled = Spec::from_toml(&enabled.join("\n")).unwrap();
        let mut signed = Spec::from_toml(&text).unwrap();
        signed.add_default_delivery();
        signed.add_first_defaults(false);
        assert_eq!(enabled.delivery, signed.delivery);
        assert_eq!(enabled.lines_for(&signed), "");
    }
}

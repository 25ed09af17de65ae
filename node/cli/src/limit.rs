//! `limit`, `app ban` and `reload`: changing the settings of a running node.

use std::{
    io::{self, Write},
    time::Duration,
};

use opus_apps::AppRef;
use opus_config::{
    keys::{self, NONE},
    owner, units,
};
use opus_ipc::{
    client::Client,
    message::{
        ConfigView, NodeConfig, NodeDoctor, NodeLimitSet, NodeReload, NodeStatus, Status,
        relay::RelayStatus,
    },
};
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::{
    args::Global,
    connect::{connect, view_of},
    exit::{Exit, Failure},
    output::{Output, columns, note, warn},
    state::check_ban,
};

/// Disk space for a large component and its compiled code.
const HOSTING_DISK_BYTES: u64 = 200_000_000;

/// The wait for the node to try its sandbox: 5 s.
const PROBE_POLLS: u32 = 100;
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// `app ban` or `app unban`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BanChange {
    Add { is_confirmed: bool },
    Remove,
}

/// Options of `limit`.
#[derive(Clone, Debug, clap::Args)]
#[command(
    after_help = "Changes take effect at once and persist. The value none removes a limit; \
                  default restores the value of the configuration."
)]
pub(super) struct LimitArgs {
    /// Upload rate, such as 200Mbit/s
    #[arg(long, value_name = "RATE", num_args = 1..=2)]
    up: Vec<String>,
    /// Download rate
    #[arg(long, value_name = "RATE", num_args = 1..=2)]
    down: Vec<String>,
    /// Bytes sent and received in a calendar month, such as 20TB
    #[arg(long, value_name = "SIZE", num_args = 1..=2)]
    month: Vec<String>,
    /// Resident memory of the node, such as 512MiB
    #[arg(long, value_name = "SIZE", num_args = 1..=2)]
    memory: Vec<String>,
    /// All files below the data directory
    #[arg(long, value_name = "SIZE", num_args = 1..=2)]
    disk: Vec<String>,
    /// Applications to forward traffic for: all, attached, own or nothing
    #[arg(long, value_name = "WHAT")]
    carry: Option<String>,
    /// Deployed sites and components to store and run: all, own or none
    #[arg(long, value_name = "WHAT")]
    hosting: Option<String>,
    /// Hosted components that may call the HTTPS servers in their specs: all, own or none
    #[arg(long, value_name = "WHAT")]
    outbound: Option<String>,
}

/// One limit in force. Rates are bit/s, the others bytes.
#[derive(Debug, Serialize)]
struct LimitRow<'a> {
    #[serde(skip)]
    name: &'static str,
    limit: Option<u64>,
    used: Option<u64>,
    /// What stores may take besides.
    #[serde(skip_serializing_if = "Option::is_none")]
    reserved: Option<u64>,
    source: &'a str,
    local_exempt: bool,
}

/// Applies the given limits, and shows the limits in force.
pub(super) async fn limit(
    global: &Global,
    args: &LimitArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let params = params(args)?;
    let client = connect(global).await?;
    let relay = client.relay().await?;
    if let Some(warning) = args
        .carry
        .as_deref()
        .and_then(|carry| relay_warning(carry, relay))
    {
        warn(&warning);
    }

    let set = if params.values.is_empty() {
        None
    } else {
        Some(client.call(&params).await?)
    };
    let config = client.call(&NodeConfig {}).await?;
    let status = client.call(&NodeStatus {}).await?;
    let overridden = set.iter().flat_map(|set| &set.overridden);
    for setting in overridden.filter_map(|key| config.get(key)) {
        let (key, origin) = (&setting.key, &setting.origin);
        let value = setting.value.as_str().unwrap_or_default();
        warn(&format!(
            "{key} stays at {value}, because the node's {origin} overrides `limit`; \
             the new value is stored, and applies once the node starts without that setting"
        ));
    }
    let rows = rows(&config, &status);
    warn_of_hosting(&config);
    if args.hosting.is_some() && config.text(keys::HOSTING.name) != Some(NONE) {
        warn_of_system(&client).await?;
    }
    warn_of_full_relay(client.relay().await?);
    let mut document: Map<String, Value> = rows
        .iter()
        .map(|row| (row.name.to_owned(), json!(row)))
        .collect();
    let policies = [keys::CARRY.name, keys::HOSTING.name, keys::OUTBOUND.name].map(|key| {
        let value = config.text(key).unwrap_or(NONE);
        let source = config.get(key).map_or("", |it| &it.origin);
        document.insert(key.to_owned(), json!({"value": value, "source": source}));
        [key, value, "", source]
    });
    let banned = list(&config, keys::HOSTING_BANNED.name);
    document.insert("banned".to_owned(), json!(banned));
    if let Some(set) = set {
        document.insert("changed".to_owned(), json!(set.changed));
        document.insert("overridden".to_owned(), json!(set.overridden));
    }
    output.done(&document, |to| {
        show(to, &rows, policies)?;
        banned
            .iter()
            .try_for_each(|app| writeln!(to, "banned: {app}"))
    })
}

/// Adds an application to `hosting_banned`, or removes it.
pub(super) async fn ban(
    global: &Global,
    app: &str,
    change: BanChange,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let named = app.parse::<AppRef>();
    let named = named.map_err(|why| Failure::usage(format!("{app:?}: {why}")))?;
    let client = connect(global).await?;
    let is_banned = change != BanChange::Remove;
    if let BanChange::Add { is_confirmed } = change {
        check_ban(&client, app, is_confirmed).await?;
    }

    // A full name works even before the node knows the application.
    let app = match named.owner {
        Some(_) => named.to_string(),
        None => view_of(&client, app).await?.app,
    };
    let key = if is_banned { "ban.add" } else { "ban.remove" };
    let params = NodeLimitSet {
        values: [(key.to_owned(), app.clone())].into(),
    };
    if !client.call(&params).await?.overridden.is_empty() {
        let cause = "OPUS_HOSTING_BANNED overrides this command; restart the node without it";
        return Err(Failure::failed(cause));
    }
    let state = if is_banned {
        "banned: this node stops it, and deletes its content"
    } else {
        "not banned"
    };
    let document = json!({"app": app, "banned": is_banned});
    output.done(&document, |to| writeln!(to, "{app} is {state}"))
}

fn list(config: &ConfigView, key: &str) -> Vec<String> {
    let value = config.get(key).map(|it| it.value.clone());
    serde_json::from_value(value.unwrap_or_default()).unwrap_or_default()
}

/// The warning for a value of `--carry` that ends a running relay.
fn relay_warning(carry: &str, relay: RelayStatus) -> Option<String> {
    let carry = carry.trim().to_lowercase();
    if relay.members_max == 0 || ["all", "default"].contains(&carry.as_str()) {
        return None;
    }

    let effect = if relay.other_relays == 0 {
        "this node knows no other, so homes cannot reach each other"
    } else {
        "they must move to other public nodes"
    };
    Some(format!(
        "--carry {carry} ends this node's relay, on which {} members depend: {effect}; \
         `opus-node limit --carry all` restores it",
        relay.members
    ))
}

fn warn_of_full_relay(relay: RelayStatus) {
    if relay.members > relay.members_max {
        warn(&format!(
            "these limits let the relay take {} members, but it has {}; the others are cut off \
             when they reconnect, unless you raise --up or --memory",
            relay.members_max, relay.members
        ));
    }
}

/// Names what this system lacks for hosting: parts of the sandbox, or memory in systemd's unit.
async fn warn_of_system(client: &Client) -> Result<(), Failure> {
    let mut checks = Vec::new();
    for _ in 0..PROBE_POLLS {
        checks = client.call(&NodeDoctor {}).await?;
        if checks.iter().any(|check| check.name == "sandbox") {
            break;
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }

    checks.retain(|check| ["sandbox", "service"].contains(&&*check.name));
    for check in checks {
        // A check that passes has a cause if the node hosts sites, but no components.
        let print = if check.ok { note } else { warn };
        if let Some((cause, fix)) = check.cause.zip(check.fix) {
            print(&format!("{cause}; {fix}"));
        }
    }
    Ok(())
}

/// Names the other settings that restrict hosting.
fn warn_of_hosting(config: &ConfigView) {
    if config.text(keys::HOSTING.name).is_none_or(|it| it == NONE) {
        return;
    }
    if config.text(keys::HOSTING.name) == Some("own")
        && list(config, keys::CARRY_OWNERS.name).is_empty()
    {
        warn("carry_owners is empty, so this node hosts nothing; add the owners' keys and reload");
    }
    if (config.get(keys::MARKET_SLOTS.name)).is_some_and(|it| it.value == 0) {
        warn("market.slots is 0, so this node serves only as a standby; raise it and reload");
    }
    if !list(config, keys::APPS_ONLY.name).is_empty() {
        warn("this node hosts only the applications in apps.only; remove that key to host all");
    }
    let disk = config.text(keys::LIMITS_DISK.name).unwrap_or(NONE);
    if units::size(disk).is_ok_and(|bytes| bytes < HOSTING_DISK_BYTES) {
        warn("limits.disk leaves room for small applications only; raise it with --disk");
    }
}

/// Makes the node read its configuration again.
pub(super) async fn reload(global: &Global, output: &mut Output) -> Result<Exit, Failure> {
    let reloaded = connect(global).await?.call(&NodeReload {}).await?;
    for warning in &reloaded.warnings {
        warn(warning);
    }
    output.done(&reloaded, |to| {
        if reloaded.changed.is_empty() && reloaded.restart.is_empty() {
            writeln!(to, "no setting has changed")?;
        }
        if !reloaded.changed.is_empty() {
            writeln!(to, "changed: {}", reloaded.changed.join(", "))?;
        }
        if !reloaded.restart.is_empty() {
            writeln!(to, "needs a restart: {}", reloaded.restart.join(", "))?;
        }
        Ok(())
    })
}

/// Errors: a value is invalid.
fn params(args: &LimitArgs) -> Result<NodeLimitSet, Failure> {
    let options = [
        (keys::LIMITS_UP.name, &args.up[..]),
        (keys::LIMITS_DOWN.name, &args.down),
        (keys::LIMITS_MONTH.name, &args.month),
        (keys::LIMITS_MEMORY.name, &args.memory),
        (keys::LIMITS_DISK.name, &args.disk),
        (keys::CARRY.name, args.carry.as_slice()),
        (keys::HOSTING.name, args.hosting.as_slice()),
        (keys::OUTBOUND.name, args.outbound.as_slice()),
    ];
    let mut params = NodeLimitSet::default();
    for (key, words) in options.into_iter().filter(|(_, words)| !words.is_empty()) {
        // Without quotes, `--up 8 Mbit/s` arrives as two words.
        let text = words.join(" ");
        owner::change(key, &text).map_err(Failure::usage)?;
        params.values.insert(key.to_owned(), text);
    }
    Ok(params)
}

fn rows<'a>(config: &'a ConfigView, status: &Status) -> [LimitRow<'a>; 5] {
    let (traffic, resources) = (status.traffic, status.resources.as_ref());
    let usage = [
        (keys::LIMITS_UP.name, traffic.map(|it| it.up)),
        (keys::LIMITS_DOWN.name, traffic.map(|it| it.down)),
        (keys::LIMITS_MONTH.name, traffic.map(|it| it.month)),
        (keys::LIMITS_MEMORY.name, resources.map(|it| it.memory)),
        (keys::LIMITS_DISK.name, resources.map(|it| it.disk)),
    ];
    usage.map(|(key, used)| {
        let name = key.trim_start_matches("limits.");
        let parse = if is_rate(name) {
            units::rate
        } else {
            units::size
        };
        LimitRow {
            name,
            limit: config.text(key).and_then(|text| parse(text).ok()),
            used,
            reserved: resources
                .filter(|_| name == "disk")
                .and_then(|it| it.disk_reserved),
            source: config.get(key).map_or("default", |it| &it.origin),
            local_exempt: resources.is_some_and(|of| of.local_exempt.iter().any(|it| it == name)),
        }
    })
}

fn is_rate(name: &str) -> bool {
    matches!(name, "up" | "down")
}

fn show(to: &mut dyn Write, rows: &[LimitRow<'_>], policies: [[&str; 4]; 3]) -> io::Result<()> {
    let cells = |texts: [&str; 4]| texts.map(str::to_owned).to_vec();
    let mut lines = vec![cells(["", "limit", "in use", "source"])];
    for row in rows {
        let (limit, used) = if is_rate(row.name) {
            (
                row.limit.map(units::show_rate),
                row.used.map(units::about_rate),
            )
        } else {
            (row.limit.map(units::show_size), row.used.map(units::about))
        };
        let reserved = row.reserved.map(units::about);
        let reserved = reserved.map(|bytes| format!(", and {bytes} reserved for stores"));
        let exemption = if row.local_exempt {
            "; exempts the local network"
        } else {
            ""
        };
        lines.push(cells([
            row.name,
            limit.as_deref().unwrap_or(NONE),
            &(used.unwrap_or_default() + &reserved.unwrap_or_default()),
            &format!("{}{exemption}", row.source),
        ]));
    }
    lines.extend(policies.map(cells));
    columns(to, &lines)
}

//! `app permit`: signs a permit for another node, so that the key stays with the owner.
//! `app revoke`: bars a node from every role.

use opus_apps::{AppKind, PeerName, PermitClaim, PermitRole, StateRight, store_name};
use opus_config::wall_clock::since_1970;
use opus_core::NodeId;
use serde_json::json;
use time::{Date, Month, Time};

use super::{
    app_args::{PermitArgs, RevokeArgs},
    args::Global,
    connect::{connect, network},
    deploy::permit_store_holders,
    executor::blocking,
    exit::{Exit, Failure},
    identify::{find_node, find_targets, parse_node},
    output::{Output, note, warn},
    owner::{OwnedApp, Owner, key_or_default},
    show::revoked_names,
    state::warn_of_revoked_hosts,
};

/// Smallest number that `--until` reads as Unix time (2001). Smaller ones may be years or dates.
const UNIX_TIME_MIN: u64 = 1_000_000_000;

const PUBLIC_WARNING: &str =
    "the service is public, so every node can connect; restrict it with share --private";

/// Prints a permit as hexadecimal text. Asks the node for the serial, unless `--serial` gives it.
pub(super) fn permit(
    global: &Global,
    args: &PermitArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let node = parse_node(&args.node).or_else(|not_whole| {
        blocking(async {
            match connect(global).await {
                Ok(client) => find_node(&client, &args.node, true).await,
                Err(failure) if failure.exit == Exit::Failed => Err(failure),
                Err(_) => Err(not_whole),
            }
        })
    })?;
    let role = args.role.to_ascii_lowercase();
    let until_s = args.until.as_deref().map(parse_until).transpose()?;
    let owner = Owner::load(&key_or_default(args.key.as_deref())?)?;
    let app = owner.app(&args.app)?;
    let (network, serial) = match args.serial {
        Some(serial) => (network(global)?, serial),
        None => blocking(ask_node(global, &owner, &args.app, node, &role))?,
    };
    if until_s.is_some_and(|until_s| until_s < since_1970().as_secs()) {
        warn("--until is in the past");
    }
    let (claimed, name) = match store_right(&role) {
        Some(right) => (right.role(), store_name(&app.name)),
        // A permit signs `connect` as the role that receives.
        None => (
            role.parse().unwrap_or(PermitRole::Receive),
            app.name.clone(),
        ),
    };
    let claim = PermitClaim {
        node,
        role: claimed,
        serial,
        until_s,
    };
    let permit = owner.sign(claim, &name, &network).to_string();
    let document = json!({
        "permit": permit, "app": app.to_string(), "network": network, "serial": serial,
        "node": PeerName(node).to_string(), "role": role, "until": until_s,
    });
    output.done(&document, |to| writeln!(to, "{permit}"))
}

/// Deploys the next version of the spec, which lists the nodes as revoked.
pub(super) async fn revoke(
    global: &Global,
    args: &RevokeArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let owner = Owner::load(&key_or_default(args.key.as_deref())?)?;
    let client = connect(global).await?;
    let nodes = find_targets(&client, &args.node, &[]).await?;
    super::versions::catch_up(&client, &owner.app(&args.app)?.to_string()).await?;
    let mut found = owner.find(&client, &args.app).await?;
    let revoke = |spec: &mut opus_apps::Spec| {
        spec.access.get_or_insert_default();
        spec.revoked.extend(&nodes);
        permit_store_holders(&client, &owner, spec);
    };
    owner.amend(&client, &mut found, revoke).await?;
    let OwnedApp { app, spec } = found;
    warn_of_revoked_hosts(&spec);
    let is_open = client.machines(false).await.is_err();
    if is_open && !spec.users().is_narrow() && spec.state.is_none() {
        warn(
            "this network is open, so the node can return under another id; to prevent that, \
              run opus-node app access with --remove anyone",
        );
    }
    let revoked = revoked_names(&spec);
    let document = json!({"app": app, "version": spec.version, "revoked": revoked});
    output.done(&document, |to| {
        writeln!(to, "{app}  version {} is in force", spec.version)?;
        nodes
            .iter()
            .try_for_each(|&it| writeln!(to, "  revoked  {}", PeerName(it)))
    })
}

/// Returns the node's network, and the serial of the spec in force. Ends a revocation of `node`.
async fn ask_node(
    global: &Global,
    owner: &Owner,
    app: &str,
    node: NodeId,
    role: &str,
) -> Result<(String, u64), Failure> {
    let client = connect(global).await.map_err(|failure| {
        failure.help("start the node, or add --serial N with the serial of the spec")
    })?;
    let mut found = owner.find(&client, app).await?;
    if found.spec.revoked.contains(&node) {
        let readmit = |spec: &mut opus_apps::Spec| {
            spec.revoked.remove(&node);
            permit_store_holders(&client, owner, spec);
        };
        owner.amend(&client, &mut found, readmit).await?;
        note("the node is no longer revoked, so its earlier permits are valid too");
    }

    let sending = found.spec.sending_role();
    let is_client = role == "connect" && found.spec.kind == AppKind::Service;
    if store_right(role).is_some() {
        if found.spec.state.is_none() {
            warn("the spec has no store; `opus-node state create` adds one");
        }
    } else if is_client && !found.spec.is_private() {
        warn(PUBLIC_WARNING);
    } else if !is_client && role != sending.name() && role != "receive" {
        let (app, kind) = (&found.app, found.spec.kind.name());
        warn(&format!(
            "{app} has kind {kind}, which needs --role {sending}"
        ));
    }
    Ok((client.welcome().network, found.spec.serial()))
}

/// The right at a store that `--role` names, if any. The owner's right is never passed on.
fn store_right(role: &str) -> Option<StateRight> {
    let mut rights = [StateRight::Read, StateRight::Write].into_iter();
    rights.find(|right| right.name() == role)
}

/// Reads an expiry as seconds since the Unix epoch. A date without a time means the end of that
/// day, and a time without an offset is UTC.
fn parse_until(text: &str) -> Result<u64, Failure> {
    let unix = text.parse().ok().filter(|&unix| unix >= UNIX_TIME_MIN);
    let until_s = unix.or_else(|| parse_date_time(&text.trim().to_ascii_uppercase()));
    until_s.ok_or_else(|| {
        Failure::usage(format!("--until {text:?} is not a date"))
            .help("--until 2031-05-17, or --until 2031-05-17T18:00:00+02:00")
    })
}

fn parse_date_time(text: &str) -> Option<u64> {
    let (date, time) = text.split_once(['T', ' ']).unwrap_or((text, "23:59:59"));
    let (year, month_day) = date.split_once('-').filter(|(year, _)| year.len() == 4)?;
    let (month, day) = month_day.split_once('-')?;
    let month = Month::try_from(month.parse::<u8>().ok()?).ok()?;
    let date = Date::from_calendar_date(year.parse().ok()?, month, day.parse().ok()?).ok()?;
    let (time, offset) = time.split_at(time.find(['Z', '+', '-']).unwrap_or(time.len()));
    let offset_s = match offset.split_at_checked(1) {
        None | Some(("Z", "")) => 0,
        Some(("+", offset)) => parse_clock(offset)?,
        Some(("-", offset)) => -parse_clock(offset)?,
        Some(_) => return None,
    };
    let midnight_s = date.midnight().assume_utc().unix_timestamp();
    u64::try_from(midnight_s + parse_clock(time.trim())? - offset_s).ok()
}

/// Reads `HH:MM` or `HH:MM:SS` as seconds. Ignores a fraction of a second.
fn parse_clock(text: &str) -> Option<i64> {
    let (hour, rest) = text.split_once(':').or_else(|| text.split_at_checked(2))?;
    let (minute, second) = rest.split_once(':').unwrap_or((rest, "0"));
    let second = second.split('.').next()?;
    let time = Time::from_hms(
        hour.parse().ok()?,
        minute.parse().ok()?,
        second.parse().ok()?,
    );
    Some((time.ok()? - Time::MIDNIGHT).whole_seconds())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_dates_times_and_offsets() {
        let midnight = 1_893_456_000;
        for (text, expected) in [
            ("2029-12-31", midnight - 1),
            ("2030-01-01T00:00:00Z", midnight),
            ("2030-01-01 00:01", midnight + 60),
            ("2030-01-01T02:00:00.25+02:00", midnight),
            ("2029-12-31t18:30:00-0530", midnight),
            ("1893456000", midnight),
        ] {
            assert_eq!(parse_until(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn rejects_invalid_dates() {
        for text in [
            "",
            "2030",
            "20300101",
            "2030-02-30",
            "1-2-30",
            "2030-01-01T25:00",
            "é",
        ] {
            assert_eq!(parse_until(text).unwrap_err().exit, Exit::Usage, "{text}");
        }
    }
}

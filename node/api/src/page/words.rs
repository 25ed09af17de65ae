//! Human-readable quantities, dates and terms. The page and `opus-node status` share them.

use opus_config::units;
use opus_ipc::message::{
    AppTraffic, Status, Via,
    machines::MachineLine,
    survey::{OverlayTree, TreeMember},
};
use opus_member::names::{ID_LETTERS, ID_PREFIX};
use time::OffsetDateTime;

/// Letters of an owner's key that are shown: 40 bits, enough to tell owners apart.
const OWNER_LETTERS: usize = 8;

/// Maximum digits of a limit that is shown exactly.
const EXACT_DIGITS_MAX: usize = 4;

/// The unit of a quantity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Bytes,
    /// Bits per second.
    Rate,
}

impl Unit {
    /// A measured value, rounded.
    pub fn about(self, value: u64) -> String {
        match self {
            Self::Bytes => units::about(value),
            Self::Rate => units::about_rate(value),
        }
    }

    /// A limit: as an owner would write it, or rounded if that takes many digits.
    pub(crate) fn limit(self, value: u64) -> String {
        let exact = match self {
            Self::Bytes => units::show_size(value),
            Self::Rate => units::show_rate(value),
        };
        if exact.bytes().filter(u8::is_ascii_digit).count() <= EXACT_DIGITS_MAX {
            exact
        } else {
            self.about(value)
        }
    }

    /// `3.1 of 10 Mbit/s`, or with both units if they differ.
    pub fn part_of(self, used: u64, limit: u64) -> String {
        let (used, limit) = (self.about(used), self.limit(limit));
        match (used.split_once(' '), limit.split_once(' ')) {
            (Some((number, unit)), Some((_, same))) if unit == same => {
                format!("{number} of {limit}")
            }
            _ => format!("{used} of {limit}"),
        }
    }
}

/// The use of one resource, and its limit.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// Key below `limits`.
    pub key: &'static str,
    /// Display name.
    pub(crate) title: &'static str,
    /// JSON path of `used`.
    pub(crate) path: &'static str,
    pub unit: Unit,
    pub used: u64,
    pub limit: Option<u64>,
    /// Whether the local network is exempt from the limit.
    pub exempts_local: bool,
}

impl Budget {
    /// Upload, download, month, memory and disk. Empty for an older node, which reports none.
    pub fn all(status: &Status) -> Vec<Self> {
        use Unit::{Bytes, Rate};
        let (Some(traffic), Some(max), Some(host)) =
            (status.traffic, status.limits, &status.resources)
        else {
            return Vec::new();
        };
        let budget = |key, title, path, unit, (used, limit): (u64, Option<u64>)| Self {
            key,
            title,
            path,
            unit,
            used,
            limit,
            exempts_local: limit.is_some() && host.local_exempt.iter().any(|it| it == key),
        };
        let (up, down) = ((traffic.up, max.up), (traffic.down, max.down));
        let month = (traffic.month, max.month);
        let (memory, disk) = ((host.memory, max.memory), (host.disk, max.disk));
        vec![
            budget("up", "Upload", "traffic.up", Rate, up),
            budget("down", "Download", "traffic.down", Rate, down),
            budget("month", "This month", "traffic.month", Bytes, month),
            budget("memory", "Memory", "resources.memory", Bytes, memory),
            budget("disk", "Disk", "resources.disk", Bytes, disk),
        ]
    }

    /// Use in percent of the limit, rounded down. Exempt traffic can raise it above 100.
    pub fn percent(&self) -> Option<u64> {
        let percent = (u128::from(self.used) * 100).checked_div(self.limit?.into());
        Some(percent.map_or(100, |it| u64::try_from(it).unwrap_or(u64::MAX)))
    }
}

/// The estimate of the line, such as `18 Mbit/s, measured 2 min ago`.
pub fn uplink(uplink: &opus_ipc::message::UplinkStatus) -> String {
    let rate = units::about_rate(uplink.bits_per_s);
    match uplink.state.as_str() {
        "measured" => format!("{rate}, measured {} ago", span(uplink.age_s)),
        "at_least" => format!("at least {rate}"),
        _ => "unknown until the node sends more".to_owned(),
    }
}

/// The command that lifts the limit with this `key`.
pub fn lift(key: &str) -> String {
    format!(
        "opus-node limit --{} none",
        key.trim_start_matches("limits.")
    )
}

/// The forecast for the month's budget. `None` without `limits.month`.
pub fn outlook(status: &Status, now_s: u64) -> Option<Outlook> {
    let limit = status.limits?.month?;
    Some(match status.resources.as_ref()?.month_runs_out_s {
        _ if status.traffic?.month >= limit => Outlook::UsedUp,
        Some(at_s) if at_s <= now_s => Outlook::UsedUp,
        Some(at_s) => Outlook::RunsOut(at_s),
        None => Outlook::Lasts,
    })
}

/// The fate of the month's budget at the month's mean rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outlook {
    Lasts,
    /// At this time, seconds since 1970.
    RunsOut(u64),
    UsedUp,
}

/// The applications in display order: with receivers first, then by name. Byte counts do not affect
/// the order, so rows stay in place while the numbers change.
pub fn sorted_apps(status: &Status) -> Vec<&AppTraffic> {
    let mut apps: Vec<_> = status.apps.iter().flatten().collect();
    apps.sort_by_key(|app| (app.to == 0, matches!(&*app.app, "" | "*"), &app.app));
    apps
}

/// The name of an application, and the beginning of its owner's key.
pub fn name_and_owner(app: &str) -> (&str, Option<String>) {
    match (app, app.split_once('.')) {
        ("", _) => ("(relayed connections)", None),
        ("*", _) => ("(further applications)", None),
        (_, Some((name, owner))) => (name, Some(owner.chars().take(OWNER_LETTERS).collect())),
        (_, None) => (app, None),
    }
}

/// The meaning of a value of `carry`, completing "This node ...". `None` for an unknown value.
pub fn carry(policy: &str) -> Option<&'static str> {
    Some(match policy {
        "all" => "also forwards data for other people's applications",
        "attached" => "forwards data only for applications that a program on this computer uses",
        "own" => "forwards data only for your own applications, while a program here uses them",
        "nothing" => "forwards no data for others",
        _ => return None,
    })
}

/// The first letters in which a peer id differs from others.
pub fn short_id(peer: &str) -> &str {
    let letters = peer.strip_prefix(ID_PREFIX).unwrap_or(peer);
    letters.get(..ID_LETTERS).unwrap_or(letters)
}

/// Whether lists show the machine. They omit forgotten ones, and ids that were only ever expelled.
pub fn is_listed(machine: &MachineLine) -> bool {
    let was_admitted =
        machine.joined.is_some() || machine.version.is_some() || machine.state != "expelled";
    was_admitted && !machine.forgotten
}

/// Sorts this node first, then members before former ones, and then by name. Being online does not
/// affect the order, so rows stay in place.
pub fn sort_machines(machines: &mut [MachineLine], me: &str) {
    machines.sort_by_cached_key(|machine| {
        let name = machine.name.as_deref().map(name_order);
        (
            machine.peer != me,
            machine.state != "member",
            name.is_none(),
            name,
        )
    });
}

/// A key by which "room 2" comes before "room 10".
pub(crate) fn name_order(name: &str) -> (String, Option<u64>) {
    let stem = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
    (stem.to_lowercase(), name[stem.len()..].parse().ok())
}

/// A machine's name, its host name with a warning, or a dash.
pub fn machine_name(machine: &MachineLine) -> String {
    match (&machine.name, &machine.host) {
        (Some(name), _) if machine.name_shared => format!("{name} (ambiguous)"),
        (Some(name), _) if machine.guest => format!("{name} (guest)"),
        (None, _) if machine.guest => "(guest)".to_owned(),
        (Some(name), _) => name.clone(),
        (None, Some(host)) => format!("{host} (unconfirmed)"),
        (None, None) => "-".to_owned(),
    }
}

/// `online`, `last seen 3 hours ago`, or why it is no member.
pub fn presence(machine: &MachineLine, now_s: u64) -> String {
    match (machine.state.as_str(), machine.last_seen) {
        ("member", _) if machine.older => "too old; upgrade it".to_owned(),
        ("member", _) if machine.newer => "newer; upgrade this node".to_owned(),
        ("member", _) if machine.online => "online".to_owned(),
        ("member", Some(at_s)) => format!("last seen {} ago", span(now_s.saturating_sub(at_s))),
        ("member", None) => "offline".to_owned(),
        (state, _) => state.replace('_', " "),
    }
}

/// The path from the node `me` to a machine. Nodes connect only as needed.
pub fn machine_path(machine: &MachineLine, me: &str) -> &'static str {
    match machine.path {
        _ if machine.peer == me => "this node",
        Some(Via::Direct) => "direct",
        Some(Via::Relay) => "relayed",
        None if machine.online => "on demand",
        None => "-",
    }
}

/// A machine's version, if it has stated one.
pub fn machine_version(machine: &MachineLine) -> &str {
    machine.version.as_deref().unwrap_or("-")
}

/// `2 of 3 online`, of the members among `machines`.
pub fn online_count(machines: &[MachineLine]) -> String {
    let members = machines
        .iter()
        .filter(|machine| machine.state == "member" && is_listed(machine));
    let online = members.clone().filter(|machine| machine.online);
    format!("{} of {} online", online.count(), members.count())
}

/// `0.4 ms`, `23 ms`, or a dash if it is unknown.
pub fn delay(ms: Option<f64>) -> String {
    match ms {
        Some(ms) if ms < 9.95 => format!("{ms:.1} ms"),
        Some(ms) => format!("{ms:.0} ms"),
        None => "-".to_owned(),
    }
}

/// `3.1 Mbit/s`, or a dash if it is unknown.
pub fn rate(bits_per_s: Option<u64>) -> String {
    bits_per_s.map_or_else(|| "-".to_owned(), units::about_rate)
}

/// The size of a tree, and the place of the node `me` in it.
pub fn tree_summary(tree: &OverlayTree, me: &str) -> String {
    let size = count(
        tree.nodes.iter().map(|it| 1 + u64::from(it.unlisted)).sum(),
        if tree.complete { "node" } else { "known node" },
    );
    let is_rooted = tree.nodes.first().is_some_and(|it| it.peer == tree.root);
    let place = match tree.nodes.iter().find(|it| it.peer == me) {
        _ if me == tree.root => "the root".to_owned(),
        Some(own) if is_rooted => format!("{} below the root", count(own.depth.into(), "hop")),
        Some(_) | None => "cut off from the root".to_owned(),
    };
    if tree.kind == "spanner" {
        return format!("A mesh of {size}, which this tree coordinates. This node is {place}.");
    }
    let children = tree
        .nodes
        .iter()
        .filter(|it| it.parent.as_deref() == Some(me));
    match children.count() as u64 {
        0 => format!("A tree of {size}. This node is {place}."),
        n => format!(
            "A tree of {size}. This node is {place} and feeds {}.",
            count(n, "node")
        ),
    }
}

/// Why a tree is incomplete, if it is.
pub fn tree_gap(tree: &OverlayTree) -> Option<String> {
    let has = |state| tree.nodes.iter().any(|it| it.state == state);
    let cause = if has("silent") {
        "a node did not reply, and may have crashed"
    } else if tree.nodes.iter().any(|it| it.unlisted > 0) {
        "it is too large to list"
    } else {
        "a node is looking for a parent"
    };
    (!tree.complete).then(|| format!("Part of the tree may be missing: {cause}."))
}

/// What is unknown about a member, if anything.
pub fn member_gap(member: &TreeMember) -> Option<String> {
    let cause = match member.state.as_str() {
        "reported" if member.unlisted == 0 => return None,
        "reported" => "list shortened",
        "silent" => "no reply",
        _ => "no report",
    };
    Some(match member.unlisted {
        0 => cause.to_owned(),
        more => format!("{cause}, {more} more below"),
    })
}

/// `1 application`, `2 applications`.
pub fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// A duration in its largest useful unit, rounded down: `90 minutes`, `6 days`.
pub fn span(seconds: u64) -> String {
    match seconds {
        0..120 => count(seconds, "second"),
        120..7_200 => count(seconds / 60, "minute"),
        7_200..172_800 => count(seconds / 3_600, "hour"),
        _ => count(seconds / 86_400, "day"),
    }
}

/// `1 January 2027, 00:00 UTC (in 6 days)`. Both arguments are seconds since 1970.
pub fn moment(at_s: u64, now_s: u64) -> String {
    let left = span(at_s.saturating_sub(now_s));
    let at = i64::try_from(at_s).ok();
    let Some(at) = at.and_then(|at| OffsetDateTime::from_unix_timestamp(at).ok()) else {
        return format!("a distant day (in {left})");
    };
    let (day, month, year) = (at.day(), at.month(), at.year());
    let (hour, minute) = (at.hour(), at.minute());
    format!("{day} {month} {year}, {hour:02}:{minute:02} UTC (in {left})")
}

/// `a`, `a and b`, `a, b and c`.
pub(crate) fn list(items: &[&str]) -> String {
    match items {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => items.concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_the_unit_only_if_it_differs() {
        let of_ten = |used| Unit::Rate.part_of(used, 10_000_000);
        assert_eq!(of_ten(3_100_000), "3.1 of 10 Mbit/s");
        assert_eq!(of_ten(3_100), "3.1 kbit/s of 10 Mbit/s");
    }

    #[test]
    fn shows_round_limits_exactly_and_rounds_others() {
        assert_eq!(Unit::Bytes.limit(500 << 30), "500 GiB");
        assert_eq!(Unit::Bytes.limit(20_000_000_000_000), "20 TB");
        assert_eq!(Unit::Bytes.limit(1_234_567), "1.2 MiB");
    }

    #[test]
    fn formats_any_time() {
        let new_year = 1_798_761_600;
        let text = moment(new_year, new_year - 6 * 86_400 - 5);
        assert_eq!(text, "1 January 2027, 00:00 UTC (in 6 days)");
        assert!(moment(0, new_year).ends_with("(in 0 seconds)"));
        assert!(moment(u64::MAX, 0).starts_with("a distant day"));
    }
}

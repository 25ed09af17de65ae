//! The startup banner: identity, limits, and the forwarding that the node does for others.

use opus_config::{
    Config, ProfileLimits,
    identity::{self, Identity},
    units::{show_rate, show_size},
};
use opus_site::Carry;
use serde_json::json;

use super::log::write_stderr;

/// Prints the banner on standard error.
pub(super) fn print(config: &Config, identity: &Identity, fresh: bool, page: Option<&str>) {
    let age = if fresh { "new, " } else { "" };
    let file = config.data_dir.join(identity::FILE);
    let (peer, limits, socket) = (identity.peer(), limits(config), config.socket.display());
    let lines = [
        format!("  identity  {peer}  ({age}{})", file.display()),
        format!("  network   {}", config.network),
        format!("  limits    {limits}"),
        format!(
            "  carry     {}: {}",
            config.carry.policy.name(),
            meaning(config.carry.policy)
        ),
        format!("  ready     {socket}   {}", page.unwrap_or_default()),
    ];
    let fields = json!({
        "message": "ready",
        "identity": peer.to_string(),
        "new_identity": fresh,
        "network": config.network,
        "limits": limits,
        "carry": config.carry.policy.name(),
        "socket": socket.to_string(),
        "page": page,
    });
    write_stderr(tracing::Level::INFO, lines.join("\n").trim_end(), &fields);
}

/// `home: 2048 connections, 10 Mbit/s up, 50 down, 500 GiB a month`, and any exemption.
fn limits(config: &Config) -> String {
    let limits = &config.limits;
    let up = limits.up_bits_per_s.map(show_rate);
    let down = limits.down_bits_per_s.map(show_rate);
    let unit = up
        .as_deref()
        .and_then(|up| up.find(' ').map(|at| &up[at..]));
    let down = down.as_deref().map(|down| {
        let number = unit.and_then(|unit| down.strip_suffix(unit));
        format!("{} down", number.unwrap_or(down))
    });
    let month = limits
        .month_bytes
        .map(|bytes| format!("{} a month", show_size(bytes)));
    let traffic = [up.map(|up| format!("{up} up")), down, month];
    let traffic: Vec<String> = traffic.into_iter().flatten().collect();
    let head = format!("{}: {} connections", config.profile, limits.connections);
    if traffic.is_empty() {
        return format!("{head}, no limit on traffic");
    }
    let ProfileLimits { up, down, month } = limits.from_profile;
    let exempt = [(up, "up"), (down, "down"), (month, "month")].into_iter();
    let exempt: Vec<&str> = exempt.filter_map(|(is, name)| is.then_some(name)).collect();
    let exemption = match exempt.len() {
        0 => String::new(),
        all if all == traffic.len() => " (local network exempt)".to_owned(),
        _ => format!(" (local network exempt from {})", exempt.join(" and ")),
    };
    format!("{head}, {}{exemption}", traffic.join(", "))
}

fn meaning(carry: Carry) -> &'static str {
    match carry {
        Carry::All => {
            "also forwards for other people's applications. \
             To lend less: opus-node limit --carry attached"
        }
        Carry::Attached => {
            "forwards only for applications that have a program here. \
             To lend less: opus-node limit --carry nothing"
        }
        Carry::Own => {
            "forwards only for your own applications. To lend less: opus-node limit --carry nothing"
        }
        Carry::Nothing => "forwards for no other node",
    }
}

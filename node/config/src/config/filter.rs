//! Log filters, such as `info,opus_overlay=debug`.
//!
//! `tracing` reads any unknown word as a target, so a mistyped level would silence the log.

use tracing_subscriber::{EnvFilter, filter::LevelFilter};

/// Prefixes of the crates that log. Other targets need a level: `name=debug`.
const TARGETS: [&str; 8] = [
    "opus",
    "libp2p",
    "multistream_select",
    "quinn",
    "yamux",
    "hickory",
    "rustls",
    "netlink",
];

/// The crates that make up the program, and for which `opus_node` stands.
const NODE_PARTS: [&str; 8] = [
    "opus_api",
    "opus_cli",
    "opus_config",
    "opus_daemon",
    "opus_gateway",
    "opus_runner",
    "opus_runtime",
    "opus_transport",
];

/// Checks a filter, and returns it in lower case and without spaces.
///
/// Errors: a sentence with the cause.
pub fn normalize(filter: &str) -> Result<String, String> {
    const LEVELS: &str = "the levels are off, error, warn, info, debug and trace";
    // Filters on spans and fields hold names and patterns, in which case and spaces matter.
    let filter = if filter.contains('[') {
        filter.trim().to_owned()
    } else {
        let directives = filter.split(',').map(|directive| {
            let sides: Vec<&str> = directive.split('=').map(str::trim).collect();
            let directive = sides.join("=").to_lowercase().replace('-', "_");
            // Python and syslog call the level `warning`.
            match directive.strip_suffix("warning") {
                Some(rest) if rest.is_empty() || rest.ends_with('=') => format!("{rest}warn"),
                Some(_) | None => directive,
            }
        });
        let directives: Vec<String> = directives.filter(|it| !it.is_empty()).collect();
        directives.join(",")
    };
    if filter.is_empty() {
        return Err(format!("the filter is empty; {LEVELS}"));
    }
    for directive in filter.split(',') {
        let is_target = TARGETS.iter().any(|name| directive.starts_with(name))
            && directive
                .chars()
                .all(|it| it.is_alphanumeric() || "_:".contains(it));
        if !(is_level(directive) || is_target || directive.contains(['=', '[', ']'])) {
            return Err(format!("{directive:?} is not a log level; {LEVELS}"));
        }
    }
    match EnvFilter::try_new(&filter) {
        Ok(_) => Ok(filter),
        Err(error) => Err(format!("{filter:?} is not a log filter: {error}")),
    }
}

/// The filter, with `level` for all other targets unless it names a level for them.
pub fn with_default_level(filter: &str, level: &str) -> String {
    if filter.split(',').any(is_level) {
        filter.to_owned()
    } else {
        format!("{level},{filter}")
    }
}

/// The filter, with each directive for `opus_node` or its modules also applied to the other crates
/// of the daemon. A directive that names one of these crates comes later, and so prevails.
pub fn with_node_parts(filter: &str) -> String {
    let of_node = filter
        .split(',')
        .filter_map(|it| it.strip_prefix("opus_node"));
    let copies = of_node.flat_map(|rest| NODE_PARTS.map(|part| format!("{part}{rest},")));
    copies.collect::<String>() + filter
}

fn is_level(directive: &str) -> bool {
    !directive.is_empty() && directive.parse::<LevelFilter>().is_ok()
}

//! The page's section with the findings of `doctor`, and the removal of addresses from them.

use std::net::{Ipv4Addr, Ipv6Addr};

use maud::{Html, html};
use opus_ipc::message::{Check, Status};

use super::words;

/// Replaces an address.
const HIDDEN: &str = "[address]";

/// Protocols with which a multiaddress, or the part that names a peer, begins.
const PROTOCOLS: [&str; 7] = ["ip4", "ip6", "dns", "dns4", "dns6", "dnsaddr", "p2p"];

pub(super) fn section(status: &Status) -> Html {
    let checks = status.checks.iter().flatten();
    let (passed, failed): (Vec<_>, Vec<_>) = checks.partition(|check| check.ok);
    let content = html! {
        @if failed.is_empty() {
            p #no-findings { "The node's checks find nothing wrong." }
        } @else {
            ul #findings { @for check in &failed { (finding(check)) } }
            p #more .aside {
                "All users of this computer can read this page, so it hides addresses. "
                code { "opus-node doctor" } " shows them."
            }
        }
        details #passed {
            summary { (words::count(passed.len() as u64, "check")) " passed" }
            ul { @for check in &passed { li { (title(&check.name)) } } }
        }
    };
    folded_section("health", "Health", &content, !failed.is_empty())
}

fn finding(check: &Check) -> Html {
    html! {
        li {
            h3 { "Problem: " (title(&check.name)) }
            @if let Some(cause) = &check.cause { p { (message(cause)) } }
            @if let Some(fix) = &check.fix {
                p { strong { "What to do: " } (message(fix)) }
            }
        }
    }
}

/// A cause or fix without addresses. Text in backticks becomes code.
pub(super) fn message(text: &str) -> Html {
    let text = without_addresses(text);
    html! {
        @if text.matches('`').count().is_multiple_of(2) {
            @for (index, part) in text.split('`').enumerate() {
                @if index.is_multiple_of(2) { (part) } @else { code { (part) } }
            }
        } @else { (text) }
    }
}

/// The subject of a check in plain words.
fn title(name: &str) -> &str {
    match name {
        "ports" => "network ports",
        "peers" => "connections to other nodes",
        "tree" => "membership in the network",
        "membership" => "admission to the closed network",
        "reach" => "connections from other nodes",
        "overlays" => "membership in applications",
        "panics" => "internal errors",
        "clients" => "programs on this computer",
        "time" => "clock",
        "ledger" => "record of earnings",
        "sandbox" => "isolation of hosted programs",
        "state" => "stored data",
        "month" => "monthly limit",
        "limits" => "connection limits and load",
        "capacity" => "upload capacity for applications",
        "identity" => "identity file",
        "version" => "versions that connect",
        "unique" => "one node for this identity",
        "specs" => "stored applications",
        "service" => "memory that systemd allows",
        other => public_name(other),
    }
}

/// The name of a check without an address. That of a gateway is `gateway APP=URL`.
pub(super) fn public_name(name: &str) -> &str {
    name.split_once('=').map_or(name, |(subject, _)| subject)
}

/// `text` without multiaddresses, URLs, IP addresses, `host:port` pairs and the host names in them.
pub(super) fn without_addresses(text: &str) -> String {
    let is_inside = |c: char| c.is_alphanumeric() || "./:-_%[]".contains(c);
    let words = text.split(|c| !is_inside(c));
    // An error of the resolver repeats the host name outside its multiaddress.
    let hosts: Vec<&str> = words.filter_map(host_name).collect();
    let mut result = String::new();
    for piece in without_urls(text).split_inclusive(|c| !is_inside(c)) {
        let word = piece.trim_end_matches(|c| !is_inside(c));
        let bare = word.trim_end_matches(['.', ':']);
        // The path of a certificate usually contains its domain.
        let mut domains = hosts.iter().filter(|host| host.contains('.'));
        if is_address(bare) || hosts.contains(&bare) || domains.any(|it| bare.contains(it)) {
            result.push_str(HIDDEN);
            result.push_str(&piece[bare.len()..]);
        } else if is_address(word) {
            result.push_str(HIDDEN);
            result.push_str(&piece[word.len()..]);
        } else {
            result.push_str(piece);
        }
    }
    result
}

/// A URL may also hold a password or a token, so all of it is replaced.
fn without_urls(mut text: &str) -> String {
    let mut result = String::new();
    while let Some((before, rest)) = text.split_once("://") {
        result.push_str(before.trim_end_matches(char::is_alphanumeric));
        result.push_str(HIDDEN);
        let url = rest.split(char::is_whitespace).next().unwrap_or_default();
        text = &rest[url.trim_end_matches(|c| ".,:;)\"'`".contains(c)).len()..];
    }
    result + text
}

/// The host name in a URL, or in a multiaddress such as `/dns4/example.org/tcp/1`.
fn host_name(word: &str) -> Option<&str> {
    let host = match word.split_once("://") {
        Some((_, rest)) => rest.split(['/', ':']).next(),
        None => word.split_once("/dns")?.1.split('/').nth(1),
    };
    host.filter(|host| !host.is_empty())
}

fn is_address(word: &str) -> bool {
    let is_multiaddress = word.contains('/') && word.split('/').any(|it| PROTOCOLS.contains(&it));
    let has_ipv4 = (word.split(|c: char| !c.is_ascii_digit() && c != '.'))
        .any(|part| part.trim_matches('.').parse::<Ipv4Addr>().is_ok());
    let has_ipv6 = (word.split(|c: char| !c.is_ascii() || "[]/%-_".contains(c)))
        .any(|part| part.trim_end_matches('.').parse::<Ipv6Addr>().is_ok());
    let has_port = word.rsplit_once(':').is_some_and(|(host, rest)| {
        let port = rest.split('/').next().unwrap_or_default();
        let is_host = host.contains(char::is_alphabetic) && !["tcp", "udp"].contains(&host);
        is_host && port.parse::<u16>().is_ok()
    });
    is_multiaddress || has_ipv4 || has_ipv6 || has_port
}

pub(super) fn folded_section(id: &str, title: &str, content: &Html, is_open: bool) -> Html {
    html! {
        section .folded aria-labelledby=(id) {
            details open[is_open] {
                summary { h2 id=(id) tabindex="-1" { (title) } }
                (content)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hides_every_form_of_address() {
        for address in [
            "/ip4/203.0.113.7/tcp/4801",
            "/ip6/2001:db8::1/udp/4801/quic-v1/p2p/12D3KooWabc",
            "/dns4/boot.example.org/tcp/1",
            "203.0.113.7",
            "203.0.113.0/24",
            "203.0.113.7:4801",
            "2001:db8::1",
            "2001:db8::",
            "home-2001:db8::a",
            "2001:db8::/48",
            "::ffff:203.0.113.7",
            "[fe80::1%eth0]:4801",
            "boot.example.org:4801",
            "nas:8080/health",
            "https://example.org",
            "http://user:secret@nas/a?token=1&b",
        ] {
            for frame in ["at @ now", "(@), and", "\"@\"", "--bootstrap=@", "é@"] {
                let shown = without_addresses(&frame.replace('@', address));
                let wanted = frame.replace('@', HIDDEN).replace('é', "");
                assert_eq!(shown, wanted, "{address}");
            }
        }
        assert_eq!(without_addresses("from 203.0.113.7."), "from [address].");
        assert_eq!(without_addresses("::1: refused"), "[address]: refused");
    }

    #[test]
    fn hides_a_host_name_that_an_error_repeats() {
        let cause = r#"/dns4/boot.example/tcp/1 does not answer (no record for "boot.example.")"#;
        let wanted = r#"[address] does not answer (no record for "[address].")"#;
        assert_eq!(without_addresses(cause), wanted);
        let cause = "https://example.org: /etc/tls/example.org.pem expired";
        assert_eq!(without_addresses(cause), "[address]: [address] expired");
    }

    #[test]
    fn paired_backticks_become_code() {
        assert_eq!(
            message("set `<a>`").into_string(),
            "set <code>&lt;a&gt;</code>"
        );
        assert_eq!(message("it`s").into_string(), "it`s");
    }

    #[test]
    fn keeps_other_text() {
        let text =
            "version 0.1.0 at 12:30:05: raise limits.up to 1.5 Mbit/s in /var/lib/opus; 日本";
        assert_eq!(without_addresses(text), text);
    }
}

//! `--allow`: the HTTPS servers that a component may call.

use std::net::Ipv6Addr;

use opus_apps::pasted;
use opus_config::{GateScheme, GateUrl};

use crate::exit::Failure;

/// Maximum servers. A spec has 8 KiB for all its tables.
const SERVERS_MAX: usize = 32;
/// The longest name in the DNS.
const HOST_BYTES_MAX: usize = 253;

const FORM: &str = "must be https://HOST[:PORT] in ASCII, without a path or *, or none";

/// One value of `--allow`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum AllowedServer {
    /// `host:port`, in lower case.
    At(String),
    /// Clears the list.
    Nowhere,
}

pub(super) fn parse_server(text: &str) -> Result<AllowedServer, &'static str> {
    let lower = text.trim().to_ascii_lowercase();
    if lower == "none" {
        return Ok(AllowedServer::Nowhere);
    }
    if let Some(literal) = lower.strip_prefix("https://[") {
        return parse_ipv6(literal).map(AllowedServer::At).ok_or(FORM);
    }

    let url = pasted::parse::<GateUrl>(text).map_err(|_| FORM)?;
    let is_server = url.scheme == GateScheme::Https
        && url.path.is_empty()
        && url.host.len() <= HOST_BYTES_MAX
        && !url.host.starts_with('*');
    let server = AllowedServer::At(format!("{}:{}", url.host, url.listen.port()));
    is_server.then_some(server).ok_or(FORM)
}

/// Returns the new list of the spec, or `None` if it stays as it is.
pub(super) fn list_of(values: &[AllowedServer]) -> Result<Option<Vec<String>>, Failure> {
    let mut servers = Vec::new();
    for value in values {
        match value {
            AllowedServer::At(server) => servers.push(server.clone()),
            AllowedServer::Nowhere if values.len() == 1 => {}
            AllowedServer::Nowhere => return Err(Failure::usage("--allow none must stand alone")),
        }
    }
    servers.sort();
    servers.dedup();

    if servers.len() > SERVERS_MAX {
        let message = format!("--allow may name at most {SERVERS_MAX} servers");
        return Err(Failure::usage(message));
    }
    Ok((!values.is_empty()).then_some(servers))
}

/// Reads `ADDRESS][:PORT]`.
fn parse_ipv6(text: &str) -> Option<String> {
    let (address, port) = text.trim_end_matches('/').split_once(']')?;
    let address: Ipv6Addr = address.parse().ok()?;
    let port: u16 = match port {
        "" => 443,
        port => port.strip_prefix(':')?.parse().ok()?,
    };
    (port > 0).then(|| format!("[{address}]:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_have_a_port_and_lower_case() {
        for (text, server) in [
            ("https://API.Example.org", "api.example.org:443"),
            ("<https://example.org:8443/>", "example.org:8443"),
            ("https://[2001:DB8:0::1]", "[2001:db8::1]:443"),
        ] {
            assert_eq!(parse_server(text), Ok(AllowedServer::At(server.into())));
        }
    }

    #[test]
    fn rejects_all_but_one_https_server() {
        for text in [
            "",
            "example.org",
            "http://example.org",
            "https://*.example.org",
            "https://example.org/v1",
            "https://user@example.org",
            "https://example.org:0",
            "https://[::1]x",
        ] {
            assert!(parse_server(text).is_err(), "{text}");
        }
    }

    #[test]
    fn none_clears_the_list_and_stands_alone() {
        let server = AllowedServer::At("a:443".into());

        assert_eq!(list_of(&[]), Ok(None));
        assert_eq!(list_of(&[AllowedServer::Nowhere]), Ok(Some(Vec::new())));
        assert!(list_of(&[AllowedServer::Nowhere, server]).is_err());
    }
}

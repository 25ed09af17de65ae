//! The port arguments of `share` and `forward`: `CLIENT_PORT:TARGET_PORT/udp`.
//!
//! Both ports may be ranges, and `share` also takes a host or a Unix socket as the target.

use std::{fmt, ops::RangeInclusive, str::FromStr};

use opus_ipc::message::{Proto, ServerHost};
use opus_site::routes::PORTS_MAX;

use crate::exit::Failure;

/// A port for clients, and the port that their traffic goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PortMap {
    /// The port that clients connect to. 0 selects a free one.
    pub(crate) client: u16,
    /// 0 selects the first port of a service, and occurs only with a free port for clients.
    pub(crate) target: u16,
    pub(crate) proto: Proto,
}

impl PortMap {
    /// `/udp`, or nothing for TCP.
    pub(crate) fn suffix(self) -> &'static str {
        match self.proto {
            Proto::Tcp => "",
            Proto::Udp => "/udp",
        }
    }
}

/// The ports of one argument.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PortRange(pub(crate) Vec<PortMap>);

/// A port of `share`.
#[derive(Clone, Debug)]
pub(super) struct ServerPort {
    pub(super) map: PortMap,
    pub(super) host: ServerHost,
}

/// The ports of one argument of `share`.
#[derive(Clone, Debug)]
pub(super) struct ServerRange(pub(super) Vec<ServerPort>);

impl FromStr for PortRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (ports, proto) = text.split_once('/').unwrap_or((text, "tcp"));
        let proto = match proto.to_ascii_lowercase().as_str() {
            "tcp" => Proto::Tcp,
            "udp" => Proto::Udp,
            _ => return Err(format!("{proto:?} is no protocol; use /tcp or /udp")),
        };
        let (clients, targets) = ports.split_once(':').unwrap_or((ports, ports));
        let (clients, targets) = (parse_range(clients)?, parse_range(targets)?);
        let is_free = clients == (0..=0);
        if targets.contains(&0) && !is_free {
            return Err("the target port cannot be 0; write CLIENT_PORT:TARGET_PORT".to_owned());
        }
        if clients.len() != targets.len() && !is_free {
            return Err(
                "the ranges differ in length; write them like 7000-7010:6000-6010".to_owned(),
            );
        }
        let pairs = clients.cycle().zip(targets);
        Ok(Self(
            pairs
                .map(|(client, target)| PortMap {
                    client,
                    target,
                    proto,
                })
                .collect(),
        ))
    }
}

fn parse_range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let number = |port: &str| {
        let form = "write PORT or CLIENT_PORT:TARGET_PORT, up to 65535";
        port.parse::<u16>()
            .map_err(|_| format!("{text:?} is no port; {form}"))
    };
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = number(first)?..=number(last)?;
    match range.len() {
        0 => Err(format!("{text} is no range; write the lower port first")),
        2.. if range.contains(&0) => Err(format!("{text}: a range cannot contain port 0")),
        1..=PORTS_MAX => Ok(range),
        count => Err(format!(
            "{text} has {count} ports; a replica has at most {PORTS_MAX}"
        )),
    }
}

impl FromStr for ServerRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (clients, target) = text.split_once(':').unwrap_or((text, ""));
        if !target.is_empty() && clients.contains(|it: char| !it.is_ascii_digit() && it != '-') {
            return Err(format!(
                "{clients:?} is no port; start with the port for clients, as in 80:8080, \
                 80:HOST:8080 or 80:unix:PATH"
            ));
        }
        let (ports, host) = if let Some(path) = target.strip_prefix("unix:") {
            if path.ends_with("/udp") || clients.contains('-') {
                return Err("a Unix socket serves one TCP port".to_owned());
            }
            // The node has another working directory.
            let path = std::path::absolute(path).map_err(|error| error.to_string())?;
            (clients.to_owned(), format!("unix:{}", path.display()))
        } else if let Some((host, targets)) = target.rsplit_once(':') {
            let bracketed = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
            if bracketed.map_or(host.is_empty() || host.contains(':'), |it| {
                !it.contains(':')
            }) {
                return Err("write CLIENT_PORT:HOST:PORT, and IPv6 like 80:[::1]:8080".to_owned());
            }
            (
                format!("{clients}:{targets}"),
                bracketed.unwrap_or(host).to_owned(),
            )
        } else {
            (text.to_owned(), String::new())
        };
        let host = ServerHost::try_from(host)?;
        let ports = ports.parse::<PortRange>()?.0.into_iter();
        Ok(Self(
            ports
                .map(|map| ServerPort {
                    map,
                    host: host.clone(),
                })
                .collect(),
        ))
    }
}

impl ServerPort {
    /// The server's address, as text.
    pub(super) fn server(&self) -> String {
        self.host.with_port(self.map.target)
    }
}

impl fmt::Display for ServerPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host == ServerHost::Local {
            return self.map.fmt(f);
        }
        write!(
            f,
            "{}:{}{}",
            self.map.client,
            self.server(),
            self.map.suffix()
        )
    }
}

impl fmt::Display for PortMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.client != self.target {
            write!(f, "{}:", self.client)?;
        }
        write!(f, "{}{}", self.target, self.suffix())
    }
}

/// Errors: two of `ports` have the same port for clients.
pub(crate) fn check_distinct(ports: &[PortMap]) -> Result<(), Failure> {
    for (index, port) in ports.iter().enumerate() {
        let is_same = |other: &PortMap| (other.client, other.proto) == (port.client, port.proto);
        if port.client != 0 && ports[..index].iter().any(is_same) {
            let message = format!("port {}{} is given twice", port.client, port.suffix());
            return Err(Failure::usage(message));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> PortMap {
        text.parse::<PortRange>().unwrap().0[0]
    }

    #[test]
    fn reads_and_writes_all_forms() {
        for text in ["8080", "80:8080", "53/udp", "0:53/udp", "0"] {
            assert_eq!(parse(text).to_string(), text);
        }
        let port = parse("80:8080/TCP");
        assert_eq!((port.client, port.target), (80, 8_080));
        for text in ["", "80:0", "65536", "1:2:3", "80/sctp", "host:80", ":80"] {
            assert!(text.parse::<PortRange>().is_err(), "{text}");
        }
    }

    #[test]
    fn expands_ranges_and_reads_hosts() {
        let expand = |text: &str| {
            let ports = text.parse::<ServerRange>().ok()?.0;
            Some(
                ports
                    .iter()
                    .map(ToString::to_string)
                    .collect::<Vec<_>>()
                    .join(" "),
            )
        };
        for text in [
            "80:my-nas.local:80",
            "53:[fe80::1%eth0]:53/udp",
            "80:unix:/run/a:b.sock",
        ] {
            assert_eq!(expand(text).unwrap(), text);
        }
        assert_eq!(expand("65534-65535/udp").unwrap(), "65534/udp 65535/udp");
        assert_eq!(expand("1-2:nas:8-9").unwrap(), "1:nas:8 2:nas:9");
        assert_eq!(expand("0:8-9").unwrap(), "0:8 0:9");
        let invalid = "2-1 1-17 0-1 1-2:3 1- 1:2:3 nas:80 1:nas 1::2 1:::1:2 1:[]:2 1:a/b:2 \
                       1:nas:0 1:unix: unix:/s 1:unix:/s/udp 1-2:unix:/s";
        for text in invalid.split(' ') {
            assert_eq!(expand(text), None, "{text}");
        }
    }

    #[test]
    fn rejects_repeated_client_port_of_one_protocol() {
        assert!(check_distinct(&["53", "53/udp", "0:1", "0:1"].map(parse)).is_ok());
        assert!(check_distinct(&["80:1", "81:1", "80:2"].map(parse)).is_err());
    }
}

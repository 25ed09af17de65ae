//! The addresses of `--in` and `--out`: `udp://IP:PORT` and `tcp://IP:PORT`.

use std::{
    fmt,
    net::{Ipv4Addr, SocketAddr},
    str::FromStr,
};

use opus_ipc::message::Proto;

/// A transport protocol and a socket address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) proto: Proto,
    pub(super) socket: SocketAddr,
}

impl FromStr for Address {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const FORM: &str = "must be udp://IP:PORT or tcp://IP:PORT, such as udp://127.0.0.1:9000";
        let text = text.to_ascii_lowercase();
        let (proto, rest) = match text.split_once("://") {
            Some(("udp", rest)) => (Proto::Udp, rest),
            Some(("tcp", rest)) => (Proto::Tcp, rest),
            Some(("srt", _)) => {
                return Err("SRT runs over UDP; write udp://IP:PORT and add --both");
            }
            Some(("rtp", _)) => return Err("RTP runs over UDP; write udp://IP:PORT"),
            _ => return Err(FORM),
        };
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let socket: SocketAddr = match rest.strip_prefix("localhost:") {
            Some(port) => (Ipv4Addr::LOCALHOST, port.parse().map_err(|_| FORM)?).into(),
            None => rest.parse().map_err(|_| FORM)?,
        };
        if socket.ip().is_multicast() {
            return Err("IP multicast is not supported; give the address of one host");
        }
        Ok(Self { proto, socket })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match self.proto {
            Proto::Udp => "udp",
            Proto::Tcp => "tcp",
        };
        write!(f, "{scheme}://{}", self.socket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_spellings_with_one_meaning() {
        let shown = |text: &str| text.parse::<Address>().unwrap().to_string();
        assert_eq!(shown("UDP://localhost:9000/"), "udp://127.0.0.1:9000");
        assert_eq!(shown("tcp://[::1]:0"), "tcp://[::1]:0");
    }

    #[test]
    fn rejects_incomplete_and_foreign_addresses() {
        let texts = [
            "9000",
            "udp://127.0.0.1",
            "udp://localhost:65536",
            "http://127.0.0.1:80",
        ];
        for text in texts {
            assert!(text.parse::<Address>().is_err(), "{text}");
        }
        let srt = "srt://127.0.0.1:9000".parse::<Address>().unwrap_err();
        assert!(srt.contains("--both"));
    }
}

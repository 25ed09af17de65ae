//! The side of a bridge that faces the unmodified program.

use std::{convert::Infallible, io};

use opus_ipc::message::Proto;

use super::{address::Address, queue::Producer, tcp::Tcp, udp::Udp};
use crate::exit::Failure;

/// A UDP socket, or a TCP listener with its clients.
#[derive(Debug)]
pub(super) enum Socket {
    Udp(Udp),
    Tcp(Tcp),
}

impl Socket {
    /// Opens the socket of `--in` or `--out`. Returns it with its actual address.
    pub(super) async fn open(address: Address, is_in: bool) -> Result<(Self, Address), Failure> {
        let Address { proto, socket: at } = address;
        if proto == Proto::Udp && !is_in && at.port() == 0 {
            return Err(Failure::usage(format!(
                "--out {address}: datagrams need a port; give the one on which the player listens"
            )));
        }
        let open = async {
            let socket = match proto {
                Proto::Udp if is_in => Self::Udp(Udp::listen(at)?),
                Proto::Udp => Self::Udp(Udp::towards(at)?),
                Proto::Tcp => Self::Tcp(Tcp::listen(at).await?),
            };
            let at = match &socket {
                Self::Udp(udp) => udp.at()?,
                Self::Tcp(tcp) => tcp.at()?,
            };
            io::Result::Ok((socket, Address { proto, socket: at }))
        };
        open.await.map_err(|error| {
            Failure::failed(format!("cannot open {address}: {error}"))
                .help("another port, or port 0 for a free one, at an address of this host")
        })
    }

    /// Passes the program's data to `inbound`, if any. `is_delivering`: frames go to the program.
    pub(super) async fn serve(&self, inbound: Option<Producer>, is_delivering: bool) -> Infallible {
        match self {
            Self::Tcp(tcp) => tcp.accept(inbound, is_delivering).await,
            Self::Udp(udp) => {
                if let Some(inbound) = inbound {
                    udp.read_into(inbound);
                }
                std::future::pending().await
            }
        }
    }

    /// Passes a frame to the program.
    pub(super) async fn deliver(&self, data: &[u8]) {
        match self {
            Self::Udp(udp) => udp.send(data),
            Self::Tcp(tcp) => tcp.send(data).await,
        }
    }

    /// Writes the remaining data, and closes the connections.
    pub(super) async fn close(&self) {
        if let Self::Tcp(tcp) = self {
            tcp.close().await;
        }
    }

    /// Number of datagrams, or of TCP clients, that were dropped here.
    pub(super) fn dropped(&self) -> u64 {
        match self {
            Self::Udp(udp) => udp.dropped(),
            Self::Tcp(tcp) => tcp.dropped(),
        }
    }
}

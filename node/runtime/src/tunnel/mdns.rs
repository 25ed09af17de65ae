//! Resolves a name below `.local` with one-shot multicast queries (RFC 6762, 5.1), over IPv4.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    time::Duration,
};

use hickory_proto::{
    op::{Message, Query},
    rr::{Name, RecordType},
};
use tokio::{net::UdpSocket, time::timeout};

const GROUP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(224, 0, 0, 251), 5353);
const ATTEMPTS: usize = 3;
const ATTEMPT_TIME: Duration = Duration::from_millis(700);
const REPLY_BYTES_MAX: usize = 1_500;

pub(super) fn is_local_name(host: &str) -> bool {
    let labels = host.trim_end_matches('.').rsplit_once('.');
    labels.is_some_and(|(_, top)| top.eq_ignore_ascii_case("local"))
}

pub(super) async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    ask(GROUP.into(), host, port).await
}

async fn ask(responders: SocketAddr, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let mut name = Name::from_ascii(host).map_err(io::Error::other)?;
    name.set_fqdn(true);
    let mut query = Message::query();
    query.add_query(Query::query(name.clone(), RecordType::A));
    let bytes = query.to_vec().map_err(io::Error::other)?;

    // A query from another port than 5353 gets its reply by unicast.
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    for _ in 0..ATTEMPTS {
        socket.send_to(&bytes, responders).await?;
        if let Ok(found) = timeout(
            ATTEMPT_TIME,
            receive(&socket, query.metadata.id, &name, port),
        )
        .await
        {
            return found;
        }
    }
    Err(io::Error::other(format!(
        "no machine in the local network answers to {host}"
    )))
}

async fn receive(
    socket: &UdpSocket,
    id: u16,
    name: &Name,
    port: u16,
) -> io::Result<Vec<SocketAddr>> {
    let mut buffer = vec![0; REPLY_BYTES_MAX];
    loop {
        let (length, _) = socket.recv_from(&mut buffer).await?;
        let reply = Message::from_vec(&buffer[..length])
            .ok()
            .filter(|reply| reply.metadata.id == id);
        let records = reply
            .iter()
            .flat_map(|reply| &reply.answers)
            .filter(|record| record.name == *name);

        // A neighbour must not direct the service's clients to this machine's private servers.
        let found: Vec<_> = records
            .filter_map(|record| record.data.ip_addr())
            .filter(|ip| ip.is_ipv4() && !ip.is_loopback() && !ip.is_unspecified())
            .map(|ip| SocketAddr::new(ip, port))
            .collect();
        if !found.is_empty() {
            return Ok(found);
        }
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::{RData, Record, rdata::A};

    use super::*;

    #[tokio::test]
    async fn repeats_the_query_and_takes_only_fitting_records() {
        let responder = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let respond = async {
            let mut buffer = [0; 512];
            responder.recv_from(&mut buffer).await.unwrap();
            let (length, asker) = responder.recv_from(&mut buffer).await.unwrap();

            let mut reply = Message::from_vec(&buffer[..length]).unwrap();
            for (name, first) in [
                ("other.local.", 11),
                ("nas.local.", 127),
                ("NAS.local.", 10),
            ] {
                reply.add_answer(Record::from_rdata(
                    name.parse().unwrap(),
                    10,
                    RData::A(A::new(first, 0, 0, 1)),
                ));
            }
            responder.send_to(b"noise", asker).await.unwrap();
            responder
                .send_to(&reply.to_vec().unwrap(), asker)
                .await
                .unwrap();
        };

        let (found, ()) = tokio::join!(
            ask(responder.local_addr().unwrap(), "nas.local", 80),
            respond
        );
        assert_eq!(found.unwrap(), [([10, 0, 0, 1], 80).into()]);
        assert!(is_local_name("nas.LOCAL.") && !is_local_name("nas.local.example"));
    }
}

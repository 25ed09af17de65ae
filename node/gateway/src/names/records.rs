//! The records of a service and of its replicas.

use std::net::IpAddr;

use hickory_proto::rr::{
    Name, RData, Record, RecordType,
    rdata::{
        A, AAAA, SVCB,
        svcb::{IpHint, SvcParamKey, SvcParamValue},
    },
};
use opus_core::NodeId;
use opus_runtime::{ChosenReplica, ClientPlace, Subscription};
use opus_site::routes::Port;

/// TTL of records, seconds. A client may keep using a failed replica for this long.
const TTL_S: u32 = 3;
/// Replicas in one response.
const ANSWERS: usize = 3;

/// A question about a service.
#[derive(Clone, Copy, Debug)]
pub(super) struct Question<'a> {
    pub(super) name: &'a Name,
    pub(super) kind: RecordType,
    pub(super) zone: &'a Name,
    /// Whether the client is on this machine. For any other, loopback is its own machine.
    pub(super) is_local: bool,
    /// The network of the client, if its resolver names it.
    pub(super) client: Option<IpAddr>,
}

/// A replica as DNS shows it: a host whose ports all accept clients at all its addresses.
#[derive(Debug)]
struct Host {
    label: String,
    ips: Vec<IpAddr>,
    ports: Vec<u16>,
}

/// The answers for a service, in the order in which to try them, and the additional records.
pub(super) fn of_service(
    question: Question<'_>,
    service: &Subscription,
) -> (Vec<Record>, Vec<Record>) {
    let (near, ip) = (None, question.client);
    let drawn = service.ask(usize::MAX, Some(ClientPlace { near, ip }));
    let hosts = drawn
        .iter()
        .filter_map(|it| Host::of(it, question.is_local));
    if question.kind != RecordType::SVCB {
        let addresses = hosts.map(|host| host.addresses(question.name, Some(question.kind)));
        let mut answers = Vec::new();
        for record in addresses
            .filter(|it| !it.is_empty())
            .take(ANSWERS)
            .flatten()
        {
            if !answers.contains(&record) {
                answers.push(record);
            }
        }
        return (answers, Vec::new());
    }
    let (mut answers, mut additionals) = (Vec::new(), Vec::new());
    for (rank, host) in (1..).zip(hosts.take(ANSWERS)) {
        let target = Name::from_ascii(format!("{}.{}", host.label, service.app));
        let Ok(target) = target.and_then(|it| it.append_domain(question.zone)) else {
            continue;
        };
        for &port in &host.ports {
            let data = RData::SVCB(SVCB::new(rank, target.clone(), host.parameters(port)));
            answers.push(Record::from_rdata(question.name.clone(), TTL_S, data));
        }
        additionals.extend(host.addresses(&target, None));
    }
    (answers, additionals)
}

/// The answers for the replica with `label`, or `None` if the service has no such replica.
pub(super) fn of_replica(
    question: Question<'_>,
    service: &Subscription,
    label: &str,
) -> Option<Vec<Record>> {
    let found = service.watch().borrow().clone();
    let ports = found.ports();
    let ports = ports.filter(|(node, port)| label_of(*node, port.replica) == label);
    let ports: Vec<_> = ports.map(|(_, it)| (it.port, it.ips.clone())).collect();
    let host = Host::new(label.to_owned(), &ports, question.is_local)?;
    Some(host.addresses(question.name, Some(question.kind)))
}

fn label_of(node: NodeId, index: u8) -> String {
    format!("{}-{index}", data_encoding::HEXLOWER.encode(&node.0[..8]))
}

impl Host {
    fn of(drawn: &ChosenReplica, is_local: bool) -> Option<Self> {
        let label = label_of(drawn.replica.contact.id, drawn.index);
        Self::new(label, &drawn.ports, is_local)
    }

    /// Takes the addresses of the first port that has any. `None` if no port has.
    fn new(label: String, ports: &[(Port, Vec<IpAddr>)], is_local: bool) -> Option<Self> {
        let usable = |ips: &[IpAddr]| -> Vec<IpAddr> {
            let ips = ips.iter().copied();
            ips.filter(|ip| is_local || !ip.is_loopback()).collect()
        };
        let mut addresses = ports.iter().map(|(_, ips)| usable(ips));
        let ips = addresses.find(|ips| !ips.is_empty())?;
        let mut numbers = Vec::new();
        for (port, at) in ports {
            if ips.iter().all(|ip| at.contains(ip)) && !numbers.contains(&port.port) {
                numbers.push(port.port);
            }
        }
        let ports = numbers;
        Some(Self { label, ips, ports })
    }

    /// Its A and AAAA records under `name`, or only those of `kind`.
    fn addresses(&self, name: &Name, kind: Option<RecordType>) -> Vec<Record> {
        let data = self.ips.iter().map(|&ip| RData::from(ip));
        let data = data.filter(|it| kind.is_none_or(|kind| it.record_type() == kind));
        data.map(|it| Record::from_rdata(name.clone(), TTL_S, it))
            .collect()
    }

    fn parameters(&self, port: u16) -> Vec<(SvcParamKey, SvcParamValue)> {
        let (mut v4, mut v6) = (Vec::new(), Vec::new());
        for ip in &self.ips {
            match *ip {
                IpAddr::V4(ip) => v4.push(A(ip)),
                IpAddr::V6(ip) => v6.push(AAAA(ip)),
            }
        }
        let mut parameters = vec![(SvcParamKey::Port, SvcParamValue::Port(port))];
        if !v4.is_empty() {
            parameters.push((SvcParamKey::Ipv4Hint, SvcParamValue::Ipv4Hint(IpHint(v4))));
        }
        if !v6.is_empty() {
            parameters.push((SvcParamKey::Ipv6Hint, SvcParamValue::Ipv6Hint(IpHint(v6))));
        }
        parameters
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_has_only_ports_that_accept_at_all_its_addresses() {
        let (public, loopback) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([127, 0, 0, 1]));
        let ports = [
            (Port::from(81), vec![loopback]),
            (Port::from(80), vec![public, loopback]),
        ];
        let host = |is_local| Host::new(String::new(), &ports, is_local).unwrap();
        assert_eq!(host(true).ips, vec![loopback]);
        assert_eq!(host(true).ports, vec![81, 80]);
        assert_eq!(host(false).ips, vec![public]);
        assert_eq!(host(false).ports, vec![80]);
    }
}

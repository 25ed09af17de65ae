//! Accounts for the losses that QUIC repairs by itself, so that a plan adds no path for them,
//! and for those that slow a link too much.

use opus_model::{Network, flow::Reach, multicast::Sinks, network::Flow};

/// Above this loss, repairs add much delay, and the congestion window begins to shrink.
const HEAVY_LOSS: f64 = 0.08;

/// TCP usually sends with CUBIC. With this loss and one-way delay, it carries 7 Mbit/s at most.
const CUBIC_LOSS: f64 = 0.01;
const CUBIC_DELAY_MS: f64 = 10.0;

/// The cost of a link with heavy loss, in sends. Any usual detour is cheaper.
const HEAVY_COST: f64 = 8.0;

/// A repair takes 9/8 of a round trip (RFC 9002, 6.1.2), and the wait for an acknowledgement.
const REPAIR_ROUND_TRIPS: f64 = 1.125;
const REPAIR_MARGIN_MS: f64 = 10.0;

/// Further repairs count for nothing, because real losses come in bursts.
const REPAIRS_MAX: f64 = 3.0;

/// The transport that has measured a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkTransport {
    /// A lost packet delays only its own frame.
    Quic,
    /// A lost packet delays all later frames, and slows the connection.
    Tcp,
}

/// The transports of the links in a report. Bit `i` stands for link `i`, and `None` for no bit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TransportBits {
    pub(crate) quic: Option<u64>,
    pub(crate) tcp: Option<u64>,
}

impl TransportBits {
    pub(super) fn get(self, link: usize) -> Option<LinkTransport> {
        let has = |bits: Option<u64>| bits.is_some_and(|bits| bits >> link & 1 == 1);

        if has(self.quic) {
            Some(LinkTransport::Quic)
        } else {
            has(self.tcp).then_some(LinkTransport::Tcp)
        }
    }
}

impl FromIterator<Option<LinkTransport>> for TransportBits {
    fn from_iter<I: IntoIterator<Item = Option<LinkTransport>>>(links: I) -> Self {
        let mut all = Self::default();
        for (link, transport) in links.into_iter().enumerate() {
            let bits = match transport {
                Some(LinkTransport::Quic) => &mut all.quic,
                Some(LinkTransport::Tcp) => &mut all.tcp,
                None => continue,
            };
            *bits.get_or_insert(0) |= 1 << link;
        }
        all
    }
}

/// Returns `network` with the loss that remains within the deadline of `flow`.
pub(super) fn after_repairs(
    network: &Network,
    flow: &Sinks<'_>,
    transport: impl Fn(usize) -> Option<LinkTransport>,
) -> Network {
    let reach_of = |&destination| {
        Reach::new(
            network,
            Flow {
                source: flow.source,
                destination,
                deadline_ms: flow.deadline_ms,
            },
        )
    };
    let reaches: Vec<Reach<'_>> = flow.sinks.iter().map(reach_of).collect();
    let mut links = network.links().to_vec();

    for (index, link) in links.iter_mut().enumerate() {
        // Only Linux measures TCP.
        let is_tcp = transport(index) != Some(LinkTransport::Quic);
        let miss = network.miss(index);
        if miss > HEAVY_LOSS || (is_tcp && miss > CUBIC_LOSS && link.delay_ms >= CUBIC_DELAY_MS) {
            link.cost = HEAVY_COST;
            continue;
        }
        if is_tcp {
            continue;
        }

        // The link may serve any sink that it can reach in time.
        let spare_ms = reaches
            .iter()
            .filter(|reach| reach.is_useful(index))
            .map(|reach| {
                flow.deadline_ms
                    - reach.since_ms[link.from]
                    - link.delay_ms
                    - reach.remaining_ms[link.to]
            })
            .reduce(f64::min);
        let repair_ms = REPAIR_ROUND_TRIPS * 2.0 * link.delay_ms + REPAIR_MARGIN_MS;
        let repairs = (spare_ms.unwrap_or(0.0) / repair_ms)
            .floor()
            .clamp(0.0, REPAIRS_MAX);

        link.loss = link.loss.powf(1.0 + repairs);
    }

    Network::new(network.nodes(), links, network.groups().to_vec())
        .expect("the links are still valid")
}

#[cfg(test)]
mod tests {
    use opus_model::{Link, multicast::plan_many, plan::Goal};

    use super::*;

    /// The primary links from node 0 to node 1. Link 0 is direct; the others lead through node 2.
    fn primary_links(direct_loss: f64, detour_loss: f64, deadline_ms: f64) -> Vec<usize> {
        let links = vec![
            Link {
                loss: direct_loss,
                ..Link::new(0, 1, 50.0)
            },
            Link {
                loss: detour_loss,
                ..Link::new(0, 2, 50.0)
            },
            Link::new(2, 1, 5.0),
        ];
        let flow = Sinks {
            source: 0,
            sinks: &[1],
            deadline_ms,
        };
        let network = after_repairs(&Network::new(3, links, vec![]).unwrap(), &flow, |_| {
            Some(LinkTransport::Quic)
        });

        let planned = plan_many(
            &network,
            &flow,
            Goal {
                target: 0.999,
                recovery: false,
            },
            &[],
        );
        let mut links: Vec<usize> = planned.plan.hot.iter().map(|hot| hot.link).collect();
        links.sort_unstable();
        links
    }

    #[test]
    fn adds_a_path_only_without_time_for_repairs() {
        assert_eq!(primary_links(0.05, 0.05, 400.0), [0]);
        assert_eq!(primary_links(0.05, 0.05, 100.0), [0, 1, 2]);
    }

    #[test]
    fn distant_and_lossy_link_over_tcp_is_costly() {
        let is_costly = |loss, delay_ms| {
            let link = Link {
                loss,
                ..Link::new(0, 1, delay_ms)
            };
            let network = Network::new(2, vec![link], vec![]).unwrap();
            let flow = Sinks {
                source: 0,
                sinks: &[1],
                deadline_ms: 400.0,
            };

            after_repairs(&network, &flow, |_| Some(LinkTransport::Tcp)).links()[0].cost > 2.0
        };

        assert!(is_costly(0.04, 50.0));
        assert!(!is_costly(0.002, 50.0));
        assert!(!is_costly(0.04, 2.0));
        assert!(is_costly(0.1, 2.0), "heavy loss stalls any path");
    }

    #[test]
    fn bits_keep_the_transport_of_each_link() {
        let kinds = [Some(LinkTransport::Tcp), None, Some(LinkTransport::Quic)];
        let links = || kinds.into_iter().cycle().take(64);
        let bits: TransportBits = links().collect();

        assert!((0..64).map(|link| bits.get(link)).eq(links()));
    }

    #[test]
    fn avoids_heavy_loss_despite_time_for_repairs() {
        assert_eq!(primary_links(0.2, 0.01, 2_000.0), [1, 2]);
    }
}

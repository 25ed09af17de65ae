//! The rules of `allow`: who reaches which ports of this machine, or of its LAN.
//!
//! Rules only permit, so they have no order. They name a machine by its id.

use core::net::Ipv4Addr;

use ipnet::Ipv4Net;
use opus_apps::{Audience, Circle, RosterView};
use opus_core::NodeId;
use serde::{Deserialize, Serialize};

use crate::{lans::overlaps, packet::Protocol, ports::PortSet};

/// Ranges of ports in all rules together. Overflow: the change is refused.
const RANGES_MAX: usize = 1_024;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// One word of an audience.
    #[serde(with = "as_text")]
    pub who: Audience,
    /// `None`: this machine.
    pub lan: Option<Ipv4Net>,
    pub ports: PortSet,
}

/// At most one rule for each word and place.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules(Vec<Rule>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    #[error("a machine has no owner's key; name machines, groups, members or anyone")]
    Owner,
    #[error("the rules may have {RANGES_MAX} ranges of ports; put the machines into a group")]
    TooMany,
    #[error("there is no such rule")]
    Absent,
    #[error("that is a part of the rule for {0}; remove this rule, and allow the rest again")]
    Within(Ipv4Net),
}

impl Rules {
    pub fn all(&self) -> &[Rule] {
        &self.0
    }

    /// Returns the rules after `allow WHO [LAN] PORTS`.
    pub fn with(
        &self,
        who: &Audience,
        lan: Option<Ipv4Net>,
        ports: &PortSet,
    ) -> Result<Self, RuleError> {
        let mut rules = self.0.clone();
        for who in words_of(who)? {
            match rules.iter_mut().find(|it| it.who == who && it.lan == lan) {
                Some(rule) => rule.ports.add(ports),
                None => rules.push(Rule {
                    who,
                    lan,
                    ports: ports.clone(),
                }),
            }
        }
        Self::bounded(rules)
    }

    /// The rules after `allow WHO [LAN] [PORTS] --remove`. Without both, `who` keeps none.
    pub fn without(
        &self,
        who: &Audience,
        lan: Option<Ipv4Net>,
        ports: Option<&PortSet>,
    ) -> Result<Self, RuleError> {
        let (mut rules, all) = (self.0.clone(), PortSet::all());
        for who in words_of(who)? {
            let mut has_matched = false;
            for rule in rules.iter_mut().filter(|rule| rule.who == who) {
                let is_meant = Self::removal_covers(lan, ports.is_some(), rule.lan);
                if !is_meant || !rule.ports.remove(ports.unwrap_or(&all)) {
                    continue;
                }
                if let Some((_, wider)) = lan.zip(rule.lan).filter(|(lan, it)| !lan.contains(it)) {
                    return Err(RuleError::Within(wider));
                }
                has_matched = true;
            }
            if !has_matched {
                return Err(RuleError::Absent);
            }
        }

        rules.retain(|rule| !rule.ports.is_empty());
        Self::bounded(rules)
    }

    /// Whether a removal for `lan`, with or without ports, concerns the rules for `place`.
    pub fn removal_covers(lan: Option<Ipv4Net>, has_ports: bool, place: Option<Ipv4Net>) -> bool {
        match lan {
            None => place.is_none() || !has_ports,
            Some(lan) => place.is_some_and(|place| overlaps(lan, place)),
        }
    }

    /// Whether `node` may reach this machine, or `host` in its LAN. Without `port`, any will do.
    pub fn allow(
        &self,
        node: NodeId,
        roster: &RosterView,
        host: Option<Ipv4Addr>,
        port: Option<(Protocol, u16)>,
    ) -> bool {
        let fits = |rule: &Rule| {
            let is_place = match (rule.lan, host) {
                (Some(lan), Some(host)) => lan.contains(&host),
                (lan, host) => lan.is_none() && host.is_none(),
            };
            is_place
                && port.is_none_or(|(protocol, port)| rule.ports.contains(protocol, port))
                && rule.who.includes(node, roster)
        };
        !roster.expelled.contains(&node) && self.0.iter().any(fits)
    }

    fn bounded(rules: Vec<Rule>) -> Result<Self, RuleError> {
        let ranges: usize = rules.iter().map(|rule| rule.ports.ranges()).sum();
        if ranges > RANGES_MAX {
            return Err(RuleError::TooMany);
        }
        Ok(Self(rules))
    }
}

/// Each word has its own rule, so that it can be removed by itself.
fn words_of(who: &Audience) -> Result<Vec<Audience>, RuleError> {
    let circle = (who.circle != Circle::Owner).then(|| Audience::of(who.circle));
    let groups = who.groups.iter().map(|group| Audience {
        groups: [group.clone()].into(),
        ..Audience::OWNER
    });
    let machines = who.machines.iter().map(|&node| Audience {
        machines: [node].into(),
        ..Audience::OWNER
    });

    let words: Vec<_> = circle.into_iter().chain(groups).chain(machines).collect();
    if words.is_empty() {
        return Err(RuleError::Owner);
    }
    Ok(words)
}

mod as_text {
    use opus_apps::Audience;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(who: &Audience, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(who)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Audience, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use opus_apps::PeerName;

    use super::*;

    const LAPTOP: NodeId = NodeId([1; 32]);
    const GUEST: NodeId = NodeId([2; 32]);
    const SSH: Option<(Protocol, u16)> = Some((Protocol::Tcp, 22));
    const PRINTER: Option<Ipv4Addr> = Some(Ipv4Addr::new(192, 168, 1, 9));

    fn roster() -> RosterView {
        RosterView {
            is_closed: true,
            guests: [GUEST].into(),
            groups: [("staff".to_owned(), [LAPTOP].into())].into(),
            ..RosterView::default()
        }
    }

    fn rules(who: &str, lan: Option<&str>, ports: &str) -> Rules {
        let lan = lan.map(|lan| lan.parse().unwrap());
        let (who, ports) = (who.parse().unwrap(), ports.parse().unwrap());
        Rules::default().with(&who, lan, &ports).unwrap()
    }

    #[test]
    fn a_rule_opens_only_its_ports_at_its_place_to_its_audience() {
        let roster = roster();
        assert!(!Rules::default().allow(LAPTOP, &roster, None, SSH));

        let machine = rules("members", None, "22");
        assert!(machine.allow(LAPTOP, &roster, None, SSH));
        assert!(!machine.allow(GUEST, &roster, None, SSH));
        assert!(!machine.allow(LAPTOP, &roster, None, Some((Protocol::Udp, 22))));
        assert!(!machine.allow(LAPTOP, &roster, PRINTER, SSH));

        let lan = rules("staff", Some("192.168.1.0/24"), "all");
        assert!(lan.allow(LAPTOP, &roster, PRINTER, SSH));
        assert!(!lan.allow(LAPTOP, &roster, None, SSH));
        assert!(!lan.allow(LAPTOP, &roster, Some([192, 168, 2, 9].into()), None));
    }

    #[test]
    fn expulsion_ends_every_rule() {
        let rules = rules(&format!("anyone,{}", PeerName(LAPTOP)), None, "all");
        let mut roster = roster();
        roster.expelled.insert(LAPTOP);
        assert!(!rules.allow(LAPTOP, &roster, None, SSH));
    }

    #[test]
    fn a_removal_closes_what_it_names_or_fails() {
        let (staff, ssh) = ("staff".parse().unwrap(), "22".parse().unwrap());
        let rest = rules("staff,members", None, "all").without(&staff, None, Some(&ssh));
        let shown = |rule: &Rule| format!("{} {}", rule.who, rule.ports);
        let rest: Vec<_> = rest.unwrap().all().iter().map(shown).collect();
        assert_eq!(rest, ["members all", "staff 1-21 23-65535 1-65535/udp"]);

        let lan = rules("staff", Some("192.168.1.0/24"), "all");
        let without = |net: &str| lan.without(&staff, Some(net.parse().unwrap()), None);
        let wider = RuleError::Within("192.168.1.0/24".parse().unwrap());
        assert_eq!(without("192.168.1.9/32"), Err(wider));
        assert_eq!(without("192.168.2.0/24"), Err(RuleError::Absent));
        assert_eq!(without("192.168.0.0/16"), Ok(Rules::default()));
        assert_eq!(
            lan.without(&staff, None, Some(&ssh)),
            Err(RuleError::Absent)
        );
        assert_eq!(lan.without(&staff, None, None), Ok(Rules::default()));
    }

    #[test]
    fn rules_are_bounded() {
        let ports: Vec<_> = (0..=RANGES_MAX)
            .map(|it| (2 * it + 1).to_string())
            .collect();
        let ports = ports.join(" ").parse().unwrap();
        let result = Rules::default().with(&Audience::ANY, None, &ports);
        assert_eq!(result, Err(RuleError::TooMany));
    }
}

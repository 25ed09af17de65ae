//! Vectors of `node.usage` and `node.traffic`.

use super::{APP, Of};
use crate::message::{Code, Fault, NodeTraffic, NodeUsage, TrafficLine, UsageBy, UsageLine};

pub(super) fn usage(of: &mut Of) {
    let line = UsageLine {
        app: APP.to_owned(),
        epoch: None,
        region: None,
        slot_s: 86_400.0,
        bytes: 1 << 33,
        credits: 21_600.25,
        refunded: 0.0,
        served: 1_000_000,
        in_time: 999_000,
    };
    let region = UsageLine {
        region: Some("8f6c0d1f9a3b2c11.0".to_owned()),
        ..line.clone()
    };
    let epoch = UsageLine {
        app: "#00ff00ff00ff00ff".to_owned(),
        epoch: Some(179_547_840),
        slot_s: 20.0,
        credits: 4.5,
        refunded: 0.5,
        ..line.clone()
    };
    let narrow = NodeUsage {
        app: Some(APP.to_owned()),
        by: Some(UsageBy::Epoch),
        since: Some(179_547_840),
    };
    let by_region = NodeUsage {
        by: Some(UsageBy::Region),
        ..NodeUsage::default()
    };
    of.req("all of it", 1, &NodeUsage::default());
    of.req("by region", 2, &by_region);
    of.req("of one application, by epoch", 3, &narrow);
    of.res("nothing yet", 1, &Vec::<UsageLine>::new());
    of.res("one application", 1, &vec![line]);
    of.res("of a region", 2, &vec![region]);
    of.res("of an epoch, the spec is gone", 3, &vec![epoch]);
    let no_ledger = Fault::new(Code::Unsupported, "this node keeps no ledger");
    of.err("a node inside another program", 1, no_ledger);
}

pub(super) fn traffic(of: &mut Of) {
    let line = TrafficLine {
        month: "2027-01".to_owned(),
        app: APP.to_owned(),
        why: "attached".to_owned(),
        own: 4_096,
        carried: 1 << 33,
        to: 3,
    };
    let app = Some(APP.to_owned());
    of.req("all applications", 1, &NodeTraffic::default());
    of.req("one application", 2, &NodeTraffic { app });
    of.res("nothing yet", 1, &Vec::<TrafficLine>::new());
    of.res("one month", 2, &vec![line]);
    let no_record = Fault::new(Code::Unsupported, "this node records no traffic");
    of.err("a node inside another program", 1, no_record);
}

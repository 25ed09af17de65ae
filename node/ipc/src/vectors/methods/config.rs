//! Vectors of a node's configuration and limits.

use serde_json::json;

use super::{APP, Of};
use crate::message::{
    AppTraffic, Check, Code, ConfigView, Fault, LimitsSet, NodeConfig, NodeConfigCheck,
    NodeLimitSet, NodeLimits, NodeReload, Reloaded, Resources, Setting, Status, Traffic,
};

pub(super) fn config(of: &mut Of) {
    let setting = |key: &str, value, origin: &str| Setting {
        key: key.to_owned(),
        value,
        origin: origin.to_owned(),
    };
    let view = ConfigView {
        settings: vec![
            setting("mdns", json!(false), "command line"),
            setting("deny", json!(["203.0.113.0/24"]), "/etc/opus/opus.toml"),
            setting("limits.up", json!("10 Mbit/s"), "profile home"),
            setting("market.slots", json!(7), "OPUS_MARKET_SLOTS"),
            setting("market.reserve", json!(0.001), "default"),
        ],
        working_dir: "/".to_owned(),
    };
    of.req("request", 1, &NodeConfig {});
    of.res("values of each type", 1, &view);
    let none = Fault::new(Code::Unsupported, "this node has no configuration");
    of.err("a node inside another program", 1, none);
}

pub(super) fn check(of: &mut Of) {
    let invalid = Check {
        name: "config".to_owned(),
        ok: false,
        cause: Some("mdns (/etc/opus/opus.toml, line 3): must be true or false".to_owned()),
        fix: Some("correct the setting".to_owned()),
    };
    of.req("request", 1, &NodeConfigCheck {});
    of.res("valid", 1, &vec![passed("config"), passed("socket")]);
    of.res("the next start would fail", 1, &vec![invalid]);
}

pub(super) fn reload(of: &mut Of) {
    let reloaded = Reloaded {
        changed: vec!["deny".to_owned()],
        restart: vec!["listen".to_owned()],
        warnings: vec!["/etc/opus/opus.toml, line 9: unknown key colour".to_owned()],
    };
    of.req("request", 1, &NodeReload {});
    of.res("no change", 1, &Reloaded::default());
    of.res("one live key, one for the next start", 1, &reloaded);
    let invalid = Fault::new(Code::BadRequest, "/etc/opus/opus.toml is not TOML");
    of.err("an invalid file", 1, invalid);
}

pub(super) fn limit_set(of: &mut Of) {
    let values = [("limits.up", "200 Mbit/s"), ("limits.month", "none")];
    let params = NodeLimitSet {
        values: values
            .map(|(key, to)| (key.to_owned(), to.to_owned()))
            .into(),
    };
    let set = LimitsSet {
        changed: vec!["limits.month".to_owned()],
        overridden: vec!["limits.up".to_owned()],
    };
    of.req("two limits", 1, &params);
    of.res("a flag overrides one", 1, &set);
    of.err("not for apps", 1, Fault::new(Code::Denied, "for admins"));
}

/// `status` with the fields on traffic and limits.
pub(super) fn with_activity(status: Status) -> Status {
    Status {
        peers_relayed: Some(2),
        carry: Some("all".to_owned()),
        page: Some("http://127.0.0.1:4880/".to_owned()),
        traffic: Some(Traffic {
            sent: 9_000_000_000,
            received: 3_000_000_000,
            carried: 5_000_000_000,
            up: 3_100_000,
            down: 1_600_000,
            month: 12_000_000_000,
        }),
        limits: Some(NodeLimits {
            up: Some(10_000_000),
            down: None,
            month: Some(500 << 30),
            memory: Some(512 << 20),
            disk: Some(1 << 30),
        }),
        resources: Some(Resources {
            memory: 40 << 20,
            disk: 3 << 20,
            started_s: 1_798_000_000,
            month_ends_s: 1_798_761_600,
            month_runs_out_s: Some(1_798_700_000),
            local_exempt: vec!["up".to_owned(), "month".to_owned()],
        }),
        apps: Some(vec![AppTraffic {
            app: APP.to_owned(),
            why: "plan".to_owned(),
            own: 0,
            carried: 5_000_000_000,
            to: 3,
            dropped: 12,
        }]),
        checks: Some(vec![passed("disk")]),
        ..status
    }
}

fn passed(name: &str) -> Check {
    Check {
        name: name.to_owned(),
        ok: true,
        cause: None,
        fix: None,
    }
}

//! Vectors of `overlay.*`.

use super::{APP, Of, PEER};
use crate::message::{
    ChildLine, Code, Fault, LinkCost, LinkPrices, OverlayLine, OverlayList, OverlayPriceSet,
    OverlayPrices, OverlayShow, OverlaySums, OverlayView, Place, PricesView,
};

fn whole() -> OverlayLine {
    OverlayLine {
        app: APP.to_owned(),
        kind: "tree".to_owned(),
        root: PEER.to_owned(),
        knob: 1.5,
        epoch: 3,
        sums: OverlaySums {
            whole: true,
            covered: 200,
            unattached: Some(1),
            age_ms: 9_250,
            cost: 612.5,
            floor: 490.0,
            times: Some(1.25),
            rdp_max: Some(1.5),
            rdp_mean: Some(1.125),
            violators: 0,
            moves: 4,
            probes: 120,
            mesh: None,
        },
    }
}

/// A member without a parent and without a measured delay.
fn alone() -> OverlayLine {
    OverlayLine {
        epoch: 0,
        sums: OverlaySums {
            whole: false,
            covered: 1,
            unattached: None,
            age_ms: 0,
            cost: 0.0,
            floor: 0.0,
            times: None,
            rdp_max: None,
            rdp_mean: None,
            violators: 0,
            moves: 0,
            probes: 2,
            mesh: None,
        },
        ..whole()
    }
}

pub(super) fn list(of: &mut Of) {
    of.req("request", 1, &OverlayList {});
    of.res("none", 1, &Vec::<OverlayLine>::new());
    of.res(
        "a root, and a member that looks for a parent",
        2,
        &[whole(), alone()],
    );
}

pub(super) fn show(of: &mut Of) {
    let by = |app: &str| OverlayShow {
        app: app.to_owned(),
    };
    let child = ChildLine {
        peer: PEER.to_owned(),
        rtt_ms: 12.5,
        covered: 17,
    };
    let at_root = OverlayView {
        line: whole(),
        place: Place {
            path: Vec::new(),
            rtt_ms: None,
            delay_ms: Some(0.0),
            direct_ms: Some(0.0),
            rdp: None,
            slack_ms: None,
            children: vec![child.clone()],
        },
    };
    let below = OverlayView {
        place: Place {
            path: vec![PEER.to_owned()],
            rtt_ms: Some(7.25),
            delay_ms: Some(30.0),
            direct_ms: Some(25.0),
            rdp: Some(1.2),
            slack_ms: Some(-0.5),
            children: vec![child],
        },
        line: alone(),
    };
    let searching = OverlayView {
        place: Place {
            path: Vec::new(),
            rtt_ms: None,
            delay_ms: None,
            direct_ms: None,
            rdp: None,
            slack_ms: Some(0.0),
            children: Vec::new(),
        },
        line: alone(),
    };
    of.req("by name", 1, &by("ticker"));
    of.req("by name and owner", 2, &by(APP));
    of.res("the root", 1, &at_root);
    of.res("a member", 2, &below);
    of.res("a member that looks for a parent", 3, &searching);
    let none = Fault::new(Code::NotFound, "this node is no member of ticker's overlay");
    of.err("not a member", 1, none.help("opus-node overlays"));
}

fn link(cost_ms: Option<f64>) -> LinkCost {
    LinkCost {
        peer: PEER.to_owned(),
        cost_ms,
    }
}

/// Returns empty prices, and prices with every field set.
fn plain_and_dear() -> [LinkPrices; 2] {
    let plain = LinkPrices {
        link_price_ms: 0.0,
        provider: None,
        inside: 1.0,
        link: Vec::new(),
    };
    let dear = LinkPrices {
        link_price_ms: 2.5,
        provider: Some("AS1234".to_owned()),
        inside: 0.25,
        link: vec![link(Some(400.0))],
    };
    [plain, dear]
}

pub(super) fn prices(of: &mut Of) {
    let [plain, dear] = plain_and_dear();
    let view = |now: &LinkPrices, start: &LinkPrices| PricesView {
        now: now.clone(),
        start: start.clone(),
    };
    of.req("request", 1, &OverlayPrices {});
    of.res("no price", 1, &view(&plain, &plain));
    of.res("changed since the start", 2, &view(&dear, &plain));
}

pub(super) fn price_set(of: &mut Of) {
    let [plain, dear] = plain_and_dear();
    let all = OverlayPriceSet {
        reset: Some(true),
        link_price_ms: Some(2.5),
        provider: Some("AS1234".to_owned()),
        inside: Some(0.25),
        link: vec![link(Some(400.0))],
    };
    let one = OverlayPriceSet {
        link: vec![link(None)],
        ..OverlayPriceSet::default()
    };
    let done = PricesView {
        now: dear,
        start: plain,
    };
    of.req("all of them", 1, &all);
    of.req("a peer's own cost ends", 2, &one);
    of.res("done", 1, &done);
    let odd = "inside: 70.0 does not fit, must be a number from 0.001 to 10";
    of.err("out of range", 2, Fault::new(Code::BadRequest, odd));
}

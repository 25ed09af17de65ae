//! Vectors of `route.*` and `app.report`.

use super::{APP, Of, PEER};
use crate::message::{
    AppReport, Code, Empty, Fault, RouteNode, RouteResolve, RouteWatch, Routes, Step,
};

fn routes() -> Routes {
    let node = |at: &[&str], weight, why: &str| RouteNode {
        node: PEER.to_owned(),
        at: at.iter().map(|&at| at.to_owned()).collect(),
        weight,
        why: why.to_owned(),
    };
    Routes {
        nodes: vec![
            node(
                &["192.0.2.1:80", "udp:[2001:db8::1]:53"],
                0.75,
                "12 ms away, load 0.25, 3 slots",
            ),
            node(&[], 0.25, "listens nowhere"),
        ],
        valid_ms: 5_000,
    }
}

pub(super) fn resolve(of: &mut Of) {
    let plain = RouteResolve {
        app: "kv".to_owned(),
        n: None,
        near: None,
    };
    of.req("for a client here", 1, &plain);
    let near = RouteResolve {
        app: APP.to_owned(),
        n: Some(8),
        near: Some(PEER.to_owned()),
    };
    of.req("for one elsewhere", 2, &near);
    of.res("two replicas", 1, &routes());
    let fault = Fault::new(Code::Unavailable, "nobody serves kv yet").retry_ms(1_000);
    of.err("nobody serves", 2, fault);
}

pub(super) fn watch(of: &mut Of) {
    let params = RouteWatch {
        app: "kv".to_owned(),
        n: Some(2),
        near: None,
    };
    of.req("request", 1, &params);
    of.item("two replicas", 1, &routes());
    let none = Routes {
        nodes: Vec::new(),
        valid_ms: 5_000,
    };
    of.item("all are gone", 1, &none);
}

pub(super) fn report(of: &mut Of) {
    let plain = AppReport {
        att: 1,
        period_ms: 1_000,
        served: 0,
        in_time: 0,
        hist: None,
        load: None,
    };
    of.req("nothing to do", 1, &plain);
    let busy = AppReport {
        served: 1_200,
        in_time: 1_150,
        hist: Some(vec![Step(1.5, 1_000), Step(10.0, 200)]),
        load: Some(0.8),
        ..plain
    };
    of.req("a busy second", 2, &busy);
    of.res("noted", 1, &Empty {});
}

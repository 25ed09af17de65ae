//! Vectors of `market.*` and `app.why`.

use super::{APP, Of, PEER};
use crate::message::{
    AppWhy, Approx, CellLine, Certified, Code, Empty, Failing, Fault, LeaseLine, Lossy, MarketItem,
    MarketShow, MarketView, MarketWant, MarketWatch, WhyLine, WhyView,
};

const CELL: &str = "00000000000000a7";

pub(super) fn show(of: &mut Of) {
    let mut view = MarketView {
        cell: None,
        agent: false,
        price: 0.0,
        slots: 4,
        used: 0,
        leases: Vec::new(),
        certified: None,
        cells: Vec::new(),
    };
    of.req("request", 1, &MarketShow {});
    of.res("no cell yet", 1, &view);
    view.cell = Some(CELL.to_owned());
    view.agent = true;
    view.price = 0.25;
    view.used = 2;
    view.leases = vec![LeaseLine {
        id: 7,
        app: APP.to_owned(),
        region: CELL.to_owned(),
        slots: 2,
        price: 0.25,
    }];
    view.certified = Some(Certified {
        epoch: 9,
        utility: 9.5,
        bound: 10.0,
        gap: Some(0.05),
        cells: 3,
        of: 3,
    });
    view.cells = vec![CellLine {
        cell: "00000000000000a8".to_owned(),
        agent: PEER.to_owned(),
        price: Some(0.5),
        reserve: 0.125,
    }];
    of.res("an agent", 2, &view);
}

pub(super) fn watch(of: &mut Of) {
    let of_all = |v| Approx {
        v,
        lo: v,
        hi: v,
        nodes: 24,
        of: 24,
        age_ms: 900,
    };
    of.req("request", 1, &MarketWatch {});
    let item = MarketItem::Cell {
        cell: CELL.to_owned(),
        price: of_all(0.25),
        free: of_all(3.0),
        gap: Some(0.0),
    };
    of.item("the cell", 1, &item);
    of.item("some were left out", 1, &MarketItem::lost(3));
}

pub(super) fn want(of: &mut Of) {
    let want = |slots| MarketWant {
        app: APP.to_owned(),
        slots,
    };
    of.req("some", 1, &want(2.5));
    of.req("none any more", 2, &want(0.0));
    of.res("noted", 1, &Empty {});
    of.err(
        "unknown",
        3,
        Fault::new(Code::NotFound, "no such application"),
    );
}

pub(super) fn why(of: &mut Of) {
    let line = |at: &str, why: &str| WhyLine {
        at: at.to_owned(),
        why: why.to_owned(),
        value: Some(0.5),
        price: Some(0.75),
        short_by: None,
        slots: None,
        loser: None,
    };
    of.req(
        "request",
        1,
        &AppWhy {
            app: APP.to_owned(),
        },
    );
    of.res("nothing is wanted", 1, &WhyView::default());
    let view = WhyView {
        placed: vec![WhyLine {
            slots: Some(2),
            ..line(CELL, "held")
        }],
        not_placed: vec![WhyLine {
            short_by: Some(0.25),
            loser: Some(APP.to_owned()),
            ..line("00000000000000a8", "below-price")
        }],
        paths: vec![WhyLine {
            price: None,
            ..line(PEER, "reached")
        }],
        demand: 3.5,
        failing: None,
        slots: 2,
    };
    of.res("outbid", 2, &view);
    let failing = Some(Failing {
        count: 4,
        cause: "exit status 1".to_owned(),
        last_line: Some("cannot open the database".to_owned()),
    });
    of.res("its program keeps failing", 1, &WhyView { failing, ..view });
}

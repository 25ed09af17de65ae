//! `market.*`, `app.why` and deployment quotes: slot prices and their reasons.

use std::{sync::Arc, time::Duration};

use opus_apps::{Component, SignedApp, Spec, overlay_of};
use opus_core::OverlayId;
use opus_ipc::{
    message::{
        AppWhy, Approx, CellLine, Certified, Code, Empty, Fault, LeaseLine, MarketItem, MarketView,
        MarketWant, Quote, WhyLine, WhyView,
    },
    serve::{Conn, Reply, Sink},
};
use opus_market::{
    Cell, Money,
    cell::{
        AppTerms, ListedCell, Offers, OptimalityGap, Trader,
        why::{self, CellExplanation},
    },
};
use opus_model::money::value;
use opus_runtime::Core;
use opus_site::plans::{Forecast, PlanView};
use tokio::time::{interval, timeout};

use super::{
    ctx::ServiceCtx,
    faults::{parse_app, refused},
};

/// Poll interval of `market.watch`: one round of the market.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for the reply of the cell's agent.
const AGENT_WAIT: Duration = Duration::from_secs(3);
/// Requests per second that one slot is assumed to serve, for specs that name regions and rates.
/// There is no measurement before an application runs.
const SLOT_RATE: f64 = 100.0;

pub(super) async fn show(ctx: &ServiceCtx) -> Result<MarketView, Fault> {
    Ok(ctx.handle.ask(|core| view(core)).await?)
}

/// Streams the state of the cell whenever it changes.
pub(super) async fn watch(ctx: &ServiceCtx, sink: Sink<MarketItem>) {
    let mut ticks = interval(POLL_INTERVAL);
    let mut last = None;
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = sink.over() => return,
        }
        let Ok(cell_item) = ctx.handle.ask(|core| cell_item(core)).await else {
            return;
        };
        if cell_item == last {
            continue;
        }
        last.clone_from(&cell_item);
        if let Some(item) = cell_item
            && sink.publish("cell", &item).is_err()
        {
            return;
        }
    }
}

/// Sets a program's demand. Like key values, demands keep the order of the calls, so the last wins.
pub(super) fn want(ctx: &ServiceCtx, conn: &Arc<Conn>, params: MarketWant, reply: Reply<Empty>) {
    let place = match ctx.handle.reserve() {
        Ok(Some(place)) => place,
        Ok(None) => {
            let msg = "the node is too busy";
            return reply.err(Fault::new(Code::Busy, msg).retry_ms(1_000));
        }
        Err(stopped) => return reply.err(stopped.into()),
    };
    let conn = conn.id;
    place.order(move |core| {
        // If the connection has ended, the demand would never be withdrawn.
        if !reply.is_over() {
            reply.end(set_demand(core, conn, &params));
        }
    });
}

pub(super) async fn why(ctx: &ServiceCtx, params: AppWhy) -> Result<WhyView, Fault> {
    let app = parse_app(&params.app)?;
    let reply = ctx.handle.ask(move |core| {
        core.use_name(&app);
        let row = core.site().app(&app).map_err(refused)?;
        let overlay = row.app.overlay;
        let (terms, _) = core.terms_of(overlay, &row.app.spec);
        let target = row.app.spec.sla.reliability;
        let paths = paths(core, overlay, target);
        Ok::<_, Fault>((overlay, terms, paths, core.ask_offers(overlay)))
    });
    let (overlay, terms, paths, answer) = reply.await??;
    let offers = await_offers(answer).await?;
    let named = ctx
        .handle
        .ask(move |core| explain_offers(core, &terms, &offers));
    let components = ctx.process.components.as_ref();
    let failing = components.and_then(|components| components.failing(overlay));
    Ok(WhyView {
        paths,
        failing,
        ..named.await?
    })
}

/// The allocation that an application would get now, for the regions and rates in its spec.
pub(super) async fn quote(ctx: &ServiceCtx, signed: &[u8]) -> Result<Quote, Fault> {
    let signed = SignedApp::decode(signed).ok();
    let spec = signed
        .as_ref()
        .map(|signed| Spec::from_cbor(signed.spec_bytes()));
    let (Some(signed), Some(Ok(spec))) = (&signed, spec) else {
        return Ok(edge_quote());
    };
    if spec.retired || spec.regions.is_empty() {
        let mut quote = edge_quote();
        if !spec.retired && spec.components.iter().any(|it| *it != Component::Relay) {
            let why = "its program leases slots as soon as it has demand; name regions and rates \
                       in the spec for a quote";
            quote.why = Some(why.to_owned());
        }
        return Ok(quote);
    }
    let app = overlay_of(&spec.name, signed.owner());
    let rate: f64 = spec.regions.iter().map(|region| region.rate).sum();
    let demand = rate / SLOT_RATE;
    let reply = ctx.handle.ask(move |core| {
        let (terms, cuts) = core.terms_of(app, &spec);
        (terms, cuts, core.ask_offers(app))
    });
    let (terms, cuts, answer) = reply.await?;
    let Ok(offers) = await_offers(answer).await else {
        let why = "no market here yet: slots are given as soon as this node's cell has an agent";
        return Ok(Quote {
            why: Some(why.to_owned()),
            ..edge_quote()
        });
    };
    let quote = why::quote(&terms, demand, &offers);
    let mut why = format!(
        "for {demand:.1} slots of demand, {SLOT_RATE} requests a second each; real demand is \
         measured, and a large buyer moves prices"
    );
    for cut in cuts {
        why = format!("{why}; {cut}");
    }
    Ok(Quote {
        admitted: quote.slots > 0 || demand == 0.0,
        slots: quote.slots.into(),
        price: quote.price,
        served: quote.served,
        why: Some(why),
    })
}

async fn await_offers(
    answer: tokio::sync::oneshot::Receiver<Option<Box<Offers>>>,
) -> Result<Box<Offers>, Fault> {
    let offers = timeout(AGENT_WAIT, answer).await;
    let offers = offers.ok().and_then(Result::ok).flatten();
    offers.ok_or_else(|| {
        let msg = "the agent of this node's cell does not answer: it is new, or there is none yet";
        Fault::new(Code::Unavailable, msg)
            .help("opus-node market")
            .retry_ms(2_000)
    })
}

/// The quote for a spec without demand, whose frames are carried by the participating nodes.
fn edge_quote() -> Quote {
    let why = "edge attachments only: the attached nodes carry it, and it costs no slot; name \
               regions and rates in the spec for a quote";
    Quote {
        admitted: true,
        slots: 0.0,
        price: 0.0,
        served: 1.0,
        why: Some(why.to_owned()),
    }
}

fn set_demand(core: &mut Core, conn: u64, params: &MarketWant) -> Result<Empty, Fault> {
    let app = parse_app(&params.app)?;
    core.use_name(&app);
    let overlay = core.site().app(&app).map_err(refused)?.app.overlay;
    if core.set_demand(conn, overlay, params.slots) {
        Ok(Empty {})
    } else {
        let msg = "local programs have declared the maximum number of demands";
        Err(Fault::new(Code::Quota, msg))
    }
}

fn named(cell: Cell) -> String {
    format!("{:016x}", cell.0)
}

fn price(money: Money) -> f64 {
    value(money.0.into())
}

/// The cell of this node; `None` until its agent has announced a price.
fn cell_of(trader: &Trader) -> Option<String> {
    let cell = trader.cell().filter(|_| trader.price() > Money::ZERO);
    cell.map(named)
}

fn view(core: &Core) -> MarketView {
    let trader = core.trader();
    let (slots, used) = trader.slots();
    let lease = |lease: &opus_market::lease::Lease| LeaseLine {
        id: lease.id,
        app: core.name_of(lease.bidder.app),
        region: named(lease.bidder.home()),
        slots: lease.slots.0.into(),
        price: price(lease.price),
    };
    let cell = |listed: &ListedCell| CellLine {
        cell: named(listed.price.cell),
        agent: opus_swarm::peer_id(&listed.price.agent).to_string(),
        price: Some(listed.price.quote.asks.last())
            .filter(|&ask| ask <= Money::MOST)
            .map(price),
        reserve: price(listed.price.quote.reserve),
    };
    MarketView {
        cell: cell_of(trader),
        agent: trader.market().is_some(),
        price: price(trader.price()),
        slots: slots.into(),
        used: used.into(),
        leases: core.leases().map(lease).collect(),
        certified: trader.optimality_gap().map(certified),
        cells: trader.listed().map(cell).collect(),
    }
}

fn certified(verdict: &OptimalityGap) -> Certified {
    Certified {
        epoch: verdict.epoch,
        utility: verdict.utility,
        bound: verdict.bound,
        gap: verdict.gap(),
        cells: verdict.cells.into(),
        of: verdict.of.into(),
    }
}

fn cell_item(core: &Core) -> Option<MarketItem> {
    let trader = core.trader();
    let (nodes, free) = trader.cell_capacity();
    let exact = |v: f64| Approx {
        v,
        lo: v,
        hi: v,
        nodes: nodes.into(),
        of: nodes.into(),
        // The agent sends each change immediately, and the full state once per epoch.
        age_ms: 10_000,
    };
    Some(MarketItem::Cell {
        cell: cell_of(trader)?,
        price: exact(price(trader.price())),
        free: exact(free.into()),
        gap: trader.optimality_gap().and_then(OptimalityGap::gap),
    })
}

fn explain_offers(core: &Core, terms: &AppTerms, offers: &Offers) -> WhyView {
    let line = |row: CellExplanation| {
        let short = row.reason.short_by().filter(|&short| short > 0);
        WhyLine {
            at: named(row.at),
            why: row.keyword(),
            value: row.reason.value.map(|it| value(it.into())),
            price: row.reason.price.map(|it| value(it.into())),
            short_by: short.map(|it| value(it.into())),
            slots: (row.held > 0).then_some(row.held.into()),
            loser: row.displaced.map(|app| core.name_of(OverlayId(app))),
        }
    };
    let rows = why::explain(terms, offers).into_iter();
    let (placed, not_placed): (Vec<_>, Vec<_>) = rows.partition(|row| row.held > 0);
    WhyView {
        placed: placed.into_iter().map(line).collect(),
        not_placed: not_placed.into_iter().map(line).collect(),
        paths: Vec::new(),
        demand: offers.demand.into(),
        slots: offers.slots.0.into(),
        failing: None,
    }
}

/// The settings chosen for an overlay rooted here because their value exceeds their cost.
fn chosen(core: &Core, overlay: OverlayId, plan: Option<&PlanView>) -> Vec<WhyLine> {
    let pays = |at: String, value: f64, price: f64| WhyLine {
        at,
        why: "pays".to_owned(),
        value: Some(value),
        price: Some(price),
        short_by: None,
        slots: None,
        loser: None,
    };
    let knob = core.site().knob_choice(overlay).map(|it| {
        let knob = f64::from(it.knob_milli) / 1e3;
        pays(format!("knob {knob}"), it.value, it.cost)
    });
    let aim = plan.and_then(|plan| plan.aim).map(|aim| {
        let at = format!("reliability {}", aim.target);
        pays(at, aim.value, aim.cost)
    });
    let copies = core.site().second_copy(overlay);
    let copies = copies.map(|it| pays("copies 2".to_owned(), it.value, it.cost));
    knob.into_iter().chain(aim).chain(copies).collect()
}

/// The chosen settings, and for each sink whether frames reach it in time, if this node plans the
/// paths.
fn paths(core: &Core, overlay: OverlayId, target: f64) -> Vec<WhyLine> {
    let plan = core.site().plan(overlay);
    let chosen = chosen(core, overlay, plan.as_ref());
    let sinks = plan.into_iter().flat_map(|plan| plan.sinks);
    let line = |sink: Forecast| {
        let share = sink.attainable.max(sink.expected());
        WhyLine {
            at: opus_swarm::peer_id(&sink.sink).to_string(),
            why: if share >= target { "reached" } else { "short" }.to_owned(),
            value: Some(share),
            price: None,
            short_by: (share < target).then_some(target - share),
            slots: None,
            loser: None,
        }
    };
    chosen.into_iter().chain(sinks.map(line)).collect()
}

//! The text output of `app show`.

use std::io::{self, Write};

use opus_apps::{PeerName, Spec};
use opus_core::codec;
use opus_ipc::message::{AppView, Availability, FlowLine, PlanSink, PlanView};
use opus_text::terminal;

pub(super) fn view(to: &mut dyn Write, view: &AppView) -> io::Result<()> {
    writeln!(to, "{}", view.app)?;
    writeln!(to, "  members  {}", view.members)?;
    writeln!(to, "  knob     {}", view.knob)?;
    writeln!(to, "  rdp      {:.3}  cost {:.1}", view.rdp, view.cost)?;
    show_tables(to, view)?;
    for edge in &view.edges {
        writeln!(to, "  {} -> {}  {:.1} ms", edge.a, edge.b, edge.delay_ms)?;
    }
    if let Some(plan) = &view.plan {
        show_plan(to, plan)?;
    }
    for flow in &view.flows {
        show_flow(to, flow)?;
    }
    Ok(())
}

pub(super) fn show_tables(to: &mut dyn Write, view: &AppView) -> io::Result<()> {
    let Ok(spec) = &Spec::from_cbor(&codec::encode(&view.spec)) else {
        return Ok(());
    };
    if let Some(delivery) = &spec.delivery {
        writeln!(
            to,
            "  delivery behind {}, patience {} ms, stall {} ms, keep {} KiB for {} s{}",
            delivery.behind.name(),
            delivery.patience_ms,
            delivery.stall().as_millis(),
            delivery.keep_kib,
            delivery.keep_s,
            if delivery.signed { ", signed" } else { "" }
        )?;
    }
    if let Some(access) = &spec.access {
        writeln!(
            to,
            "  access   send {}, serve {}, receive {}, serial {}, connect {}",
            access.send, access.serve, access.receive, access.serial, access.connect
        )?;
    }
    if let Some(table) = &spec.state {
        super::state::show_table(to, table)?;
    }
    show_allowed(to, spec)?;
    revoked_names(spec)
        .iter()
        .try_for_each(|it| writeln!(to, "  revoked  {it}"))
}

/// Writes the servers that the component may call.
pub(super) fn show_allowed(to: &mut dyn Write, spec: &Spec) -> io::Result<()> {
    for server in spec.content.iter().flat_map(|content| &content.allow) {
        writeln!(to, "  allow    https://{}", terminal::line(server))?;
    }
    Ok(())
}

pub(super) fn revoked_names(spec: &Spec) -> Vec<String> {
    spec.revoked
        .iter()
        .map(|&it| PeerName(it).to_string())
        .collect()
}

fn show_plan(to: &mut dyn Write, plan: &PlanView) -> io::Result<()> {
    let state = if plan.followed {
        "followed"
    } else {
        "being installed, frames use the tree meanwhile"
    };
    writeln!(
        to,
        "  plan     {state}: {} nodes, {} active links, {} on standby, for {} in time",
        plan.carriers,
        plan.hot.len(),
        plan.standby,
        percent(plan.target)
    )?;
    for (from, head) in &plan.hot {
        writeln!(to, "    {from} => {head}")?;
    }
    plan.sinks
        .iter()
        .try_for_each(|sink| show_sink(to, plan.target, sink))
}

fn show_sink(to: &mut dyn Write, target: f64, sink: &PlanSink) -> io::Result<()> {
    let (node, predicted) = (&sink.node, percent(sink.predicted));
    if sink.predicted < target {
        let (target, most) = (percent(target), percent(sink.attainable));
        write!(
            to,
            "    {node} may miss the target of {target} in time: the plan predicts {predicted}, \
             all links together at most {most}"
        )?;
    } else {
        let noun = if sink.paths == 1 { "path" } else { "paths" };
        write!(to, "    {node} {predicted} in time, {} {noun}", sink.paths)?;
    }
    match sink.measured {
        Some(fraction) => writeln!(to, "; measured {}", percent(fraction)),
        None => writeln!(to),
    }
}

fn show_flow(to: &mut dyn Write, flow: &FlowLine) -> io::Result<()> {
    let p99 = flow
        .p99_ms
        .map_or_else(String::new, |ms| format!(", p99 {ms:.1} ms"));
    writeln!(
        to,
        "  flow {} of {}: offered {}, on time {}, late {}, lost {}, repaired {}, copies {}{p99}",
        flow.flow,
        flow.src,
        flow.offered,
        flow.on_time,
        flow.late,
        flow.lost,
        flow.repaired,
        flow.copies
    )?;
    let Some(availability) = &flow.availability else {
        return Ok(());
    };
    writeln!(to, "    available {}", available(availability))
}

fn available(of: &Availability) -> String {
    let render =
        |fraction: Option<f64>, span: &str| fraction.map(|at| format!("{} {span}", percent(at)));
    let spans = [
        render(of.last_10s, "in the last 10 s"),
        render(of.last_1h, "in the last hour"),
        render(of.all, "overall"),
    ];
    spans.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// Formats a fraction as a percentage with three decimals. Rounds down, so that 100 % means all.
fn percent(fraction: f64) -> String {
    let thousandths = (fraction * 1e5 + 1e-6).floor() / 1e3;
    format!("{thousandths} %")
}

#[cfg(test)]
mod tests {
    use opus_ipc::message::Value;

    use super::*;
    use crate::output::rendered;

    #[test]
    fn unreachable_target_shows_the_attainable_fraction() {
        let sink = |node: &str, predicted, attainable, measured| PlanSink {
            node: node.to_owned(),
            predicted,
            attainable,
            measured,
            paths: 2,
        };
        let plan = PlanView {
            target: 0.999,
            followed: true,
            carriers: 3,
            hot: vec![("s".to_owned(), "a".to_owned())],
            standby: 1,
            sinks: vec![
                sink("a", 0.9995, 0.9999, None),
                sink("b", 0.985, 0.9875, Some(0.992)),
            ],
        };
        let view = AppView {
            app: "news.owner".to_owned(),
            spec: Value::Null,
            members: 3,
            edges: Vec::new(),
            rdp: 1.0,
            cost: 0.0,
            knob: 1.5,
            flows: Vec::new(),
            plan: Some(plan),
        };
        let text = rendered(|to| super::view(to, &view));
        assert!(text.contains("a 99.95 % in time, 2 paths\n"), "{text}");
        let short = "b may miss the target of 99.9 % in time: the plan predicts 98.5 %, all links \
             together at most 98.75 %; measured 99.2 %\n";
        assert!(text.contains(short), "{text}");
    }

    #[test]
    fn percentages_never_round_up_to_100() {
        assert_eq!(percent(0.999_999_9), "99.999 %");
        assert_eq!(percent(1.0), "100 %");
        assert_eq!(percent(0.999), "99.9 %");
        let of = Availability {
            last_10s: None,
            last_1h: Some(0.5),
            all: Some(0.25),
        };
        assert_eq!(available(&of), "50 % in the last hour, 25 % overall");
    }
}

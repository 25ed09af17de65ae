//! `market` and `app why`: slot prices, leases and the reasons for an allocation.

use std::io::{self, Write};

use clap::{Args, Subcommand};
use opus_apps::{Component, Spec};
use opus_ipc::{
    client::Client,
    message::{
        AppWhy, Certified, MarketItem, MarketShow, MarketView, MarketWant, MarketWatch, WhyLine,
        WhyView,
    },
};
use serde_json::json;

use super::{
    args::{Global, finite},
    connect::{connect, spec_of},
    exit::{Exit, Failure},
    output::{Output, table},
};

/// Options of `market`.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct MarketArgs {
    /// Without a subcommand, shows the market.
    #[command(subcommand)]
    pub(super) command: Option<MarketCommand>,
}

/// The subcommands of `market`.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum MarketCommand {
    /// Print a line whenever the price or the free slots of the cell change
    Watch {
        /// Exit after N changes
        #[arg(long, value_name = "N")]
        count: Option<u64>,
    },
    /// Register an application's demand at this node, until interrupted
    Want {
        /// Application, as name or name.owner
        app: String,
        /// Demand, in slots; one slot's worth is the load that a program can serve in it
        #[arg(value_parser = finite)]
        slots: f64,
    },
}

/// Shows the node's view of the market, or runs a subcommand.
pub(super) async fn market(
    global: &Global,
    args: &MarketArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    match &args.command {
        None => {
            let view = client.call(&MarketShow {}).await?;
            output.done(&view, |to| show(to, &view))
        }
        Some(MarketCommand::Watch { count }) => watch(&client, *count, output).await,
        Some(MarketCommand::Want { app, slots }) => want(&client, app, *slots, output).await,
    }
}

async fn watch(client: &Client, count: Option<u64>, output: &mut Output) -> Result<Exit, Failure> {
    let mut items = client.watch(&MarketWatch {}).await?;
    let mut left = count;
    while left != Some(0) {
        let Some(item) = items.next().await else {
            return Err(Failure::failed("the node ended the stream"));
        };
        let item = item?;
        output.result(&item, |to| changed(to, &item))?;
        output.flush()?;
        left = left.map(|left| left - 1);
    }
    Ok(Exit::Done)
}

/// Registers demand and keeps running, because the demand ends with the connection.
async fn want(
    client: &Client,
    app: &str,
    slots: f64,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let app = app.to_owned();
    let want = MarketWant { app, slots };
    client.call(&want).await?;
    let app = want.app;
    output.result(&json!({"app": app, "slots": slots}), |to| {
        writeln!(
            to,
            "{app}: requesting {slots} slots at this node until interrupted"
        )
    })?;
    output.flush()?;
    // The watch only serves to detect the end of the connection.
    let mut items = client.watch(&MarketWatch {}).await?;
    while items.next().await.is_some() {}
    Err(Failure::failed(
        "lost the connection to the node; the demand is withdrawn",
    ))
}

/// Explains the slots of an application.
pub(super) async fn why(global: &Global, app: &str, output: &mut Output) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    let spec = spec_of(&client, app).await;
    let view = client.call(&AppWhy { app: app.into() }).await?;
    let mut missing = spec
        .as_ref()
        .and_then(|spec| missing_replica(spec, &view))
        .map(str::to_owned);
    if spec.is_some_and(|it| it.content.is_some()) {
        let lines = client.content(Some(app)).await?.lines;
        missing = super::hosted::missing_content(&lines).or(missing);
    }
    let mut document = json!(view);
    document["missing"] = json!(missing);
    output.done(&document, |to| {
        explain(to, &view)?;
        missing
            .as_ref()
            .map_or(Ok(()), |cause| writeln!(to, "{cause}"))
    })
}

/// The cause and the remedy if an application has a program, but no slot for the users here.
fn missing_replica(spec: &Spec, view: &WhyView) -> Option<&'static str> {
    if view.slots > 0 || spec.components.iter().all(|it| *it == Component::Relay) {
        return None;
    }
    Some(if view.not_placed.iter().any(|it| it.why != "no-cell") {
        (view.demand <= 0.0).then_some("no demand here: a replica starts with the first request")?
    } else if spec.content.is_some() {
        "no node is willing to host it; a volunteer runs `opus-node limit --hosting all`, and \
         needs slots, disk space and, for a component, opus-apphost"
    } else {
        "no node is willing to run its program; an operator sets apps.run = \"approved\", and \
         adds it to apps.approved or apps.wasm"
    })
}

fn show(to: &mut dyn Write, view: &MarketView) -> io::Result<()> {
    let Some(cell) = &view.cell else {
        return writeln!(
            to,
            "no market yet: waiting for an agent of this node's cell"
        );
    };
    let agent = if view.agent {
        " (this node is the agent)"
    } else {
        ""
    };
    writeln!(to, "cell     {cell}{agent}")?;
    writeln!(to, "price    {} per slot-second", view.price)?;
    writeln!(to, "slots    {} of {} are leased", view.used, view.slots)?;
    if let Some(certified) = &view.certified {
        writeln!(to, "utility  {}", distance(certified))?;
    }
    if !view.leases.is_empty() {
        writeln!(to)?;
        let head = ["LEASE", "SLOTS", "PRICE", "FOR USERS OF", "APP"];
        let rows = view.leases.iter().map(|lease| {
            vec![
                lease.id.to_string(),
                lease.slots.to_string(),
                lease.price.to_string(),
                lease.region.clone(),
                lease.app.clone(),
            ]
        });
        table(to, &head, rows)?;
    }
    if !view.cells.is_empty() {
        writeln!(to)?;
        let head = ["OTHER CELL", "PRICE", "RESERVE", "AGENT"];
        let rows = view.cells.iter().map(|cell| {
            let price = cell
                .price
                .map_or_else(|| "none".to_owned(), |it| it.to_string());
            vec![
                cell.cell.clone(),
                price,
                cell.reserve.to_string(),
                cell.agent.clone(),
            ]
        });
        table(to, &head, rows)?;
    }
    Ok(())
}

fn distance(certified: &Certified) -> String {
    let (utility, cells, of) = (certified.utility, certified.cells, certified.of);
    match certified.gap {
        Some(gap) => format!(
            "{utility:.3} per second over {of} cells, at most {:.3} % below the optimum",
            gap * 100.0
        ),
        None => {
            format!("{utility:.3} per second over {cells} of {of} cells; the others did not report")
        }
    }
}

fn changed(to: &mut dyn Write, item: &MarketItem) -> io::Result<()> {
    match item {
        MarketItem::Cell {
            price, free, gap, ..
        } => {
            let gap = gap.map_or_else(String::new, |gap| {
                format!("  at most {:.3} % below the optimum", gap * 100.0)
            });
            writeln!(to, "price {}  free {}{gap}", price.v, free.v)
        }
        MarketItem::Lost { lost } => writeln!(to, "{lost} changes skipped"),
    }
}

fn explain(to: &mut dyn Write, view: &WhyView) -> io::Result<()> {
    writeln!(
        to,
        "{} slots for users here; their demand is {:.1}",
        view.slots, view.demand
    )?;
    if let Some(failing) = &view.failing {
        let (count, cause) = (failing.count, &failing.cause);
        writeln!(
            to,
            "its program keeps failing on this node ({count} times in a row): {cause}"
        )?;
        if let Some(line) = &failing.last_line {
            writeln!(to, "  last line of output: {line}")?;
        }
    }
    for line in &view.placed {
        writeln!(to, "  {}", sentence(line))?;
    }
    if !view.not_placed.is_empty() {
        writeln!(to, "other cells, cheapest first:")?;
    }
    for line in &view.not_placed {
        writeln!(to, "  {}", sentence(line))?;
    }
    let (chosen, paths): (Vec<_>, Vec<_>) = view.paths.iter().partition(|it| it.why == "pays");
    for line in chosen {
        writeln!(
            to,
            "  {} pays off: it is worth {:.3} per second, and its links cost {:.3}",
            line.at,
            line.value.unwrap_or_default(),
            line.price.unwrap_or_default()
        )?;
    }
    for line in paths {
        let share = line.value.unwrap_or_default() * 100.0;
        writeln!(
            to,
            "  frames to {}: {:.2} % in time, {}",
            line.at, share, line.why
        )?;
    }
    Ok(())
}

fn sentence(line: &WhyLine) -> String {
    let at = &line.at;
    let price = line.price.unwrap_or_default();
    let loser = line.loser.as_ref();
    let loser = loser.map_or_else(String::new, |app| format!(", and {app} would lose one"));
    let next = match line.short_by {
        Some(short) => {
            format!("one more is worth {short:.6} less than its price of {price}{loser}")
        }
        None => format!("one more costs {price}{loser}"),
    };
    match line.why.as_str() {
        "held" => format!("{} in cell {at}; {next}", line.slots.unwrap_or_default()),
        "below-price" => format!("none in cell {at}: {next}"),
        "no-demand" => format!("none in cell {at}: the demand is met"),
        "ceiling" => format!("none in cell {at}: {next}, but the application is at its ceiling"),
        "budget" => format!("none in cell {at}: {next}, but the application's budget is too low"),
        "consistency" => {
            format!("none in cell {at}: keeping replicas consistent is cheaper elsewhere")
        }
        "no-cell" => {
            format!("none in cell {at}: the cell is too far away, or offers it no slots")
        }
        _ => format!(
            "none in cell {at} yet: {next}, which is worth paying; if this lasts, other \
             applications fill the nodes that are willing to run it"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_names_the_shortfall_and_the_displaced_app() {
        let line = WhyLine {
            at: "eu".to_owned(),
            why: "below-price".to_owned(),
            value: Some(0.3),
            price: Some(0.42),
            short_by: Some(0.12),
            slots: None,
            loser: Some("db.x".to_owned()),
        };
        assert_eq!(
            sentence(&line),
            "none in cell eu: one more is worth 0.120000 less than its price of 0.42, and db.x \
             would lose one"
        );
    }
}

//! `prices`: shows link prices, and overrides them until the node stops.

use std::io::{self, Write};

use clap::{Args, Subcommand};
use opus_ipc::message::{LinkCost, LinkPrices, OverlayPriceSet, OverlayPrices, PricesView};

use super::{
    args::{Global, finite},
    connect::connect,
    exit::{Exit, Failure},
    identify::complete_peer,
    output::{Output, columns},
};

/// Options of `prices`.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct PricesArgs {
    /// Without a subcommand, shows the prices.
    #[command(subcommand)]
    command: Option<PricesCommand>,
}

/// The subcommands of `prices`.
#[derive(Clone, Debug, Subcommand)]
enum PricesCommand {
    /// Override prices until the node stops
    Set(PriceSetArgs),
    /// Remove all overrides
    Reset,
}

/// Options of `prices set`.
#[derive(Args, Clone, Debug)]
#[command(group(clap::ArgGroup::new("price").required(true).multiple(true)))]
struct PriceSetArgs {
    /// Cost of each link at this node, added to its round trip, in milliseconds
    #[arg(
        long,
        value_name = "MS",
        group = "price",
        allow_negative_numbers = true
    )]
    #[arg(value_parser = finite)]
    link_price: Option<f64>,
    /// Internet provider of this node; empty for none
    #[arg(long, value_name = "NAME", group = "price")]
    provider: Option<String>,
    /// Factor on the round trip of links within the provider
    #[arg(long, value_name = "N", group = "price", allow_negative_numbers = true)]
    #[arg(value_parser = finite)]
    inside: Option<f64>,
    /// Cost of links to a peer in milliseconds, or none to remove it; may be repeated
    #[arg(long, value_name = "PEER=MS", group = "price", value_parser = link_cost)]
    link: Vec<LinkCost>,
}

/// Parses `12D3KooW..=400` or `12D3KooW..=none`.
fn link_cost(text: &str) -> Result<LinkCost, String> {
    let (peer, cost) = text
        .split_once('=')
        .ok_or("must be PEER=MS, or PEER=none")?;
    Ok(LinkCost {
        peer: peer.to_owned(),
        cost_ms: (cost != "none").then(|| finite(cost)).transpose()?,
    })
}

/// Applies any requested change, and shows the current prices.
pub(super) async fn prices(
    global: &Global,
    args: &PricesArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    let view = match &args.command {
        None => client.call(&OverlayPrices {}).await?,
        Some(PricesCommand::Set(args)) => {
            let mut change = change(args);
            for link in &mut change.link {
                link.peer = complete_peer(&client, &link.peer).await?;
            }
            client.call(&change).await?
        }
        Some(PricesCommand::Reset) => {
            let reset = OverlayPriceSet {
                reset: Some(true),
                ..OverlayPriceSet::default()
            };
            client.call(&reset).await?
        }
    };
    output.done(&view, |to| show(to, &view))
}

fn change(args: &PriceSetArgs) -> OverlayPriceSet {
    OverlayPriceSet {
        reset: None,
        link_price_ms: args.link_price,
        provider: args.provider.clone(),
        inside: args.inside,
        link: args.link.clone(),
    }
}

/// Prints each price by its configuration key, with its initial value if that differs.
fn show(to: &mut dyn Write, view: &PricesView) -> io::Result<()> {
    let (now, start) = (lines(&view.now), lines(&view.start));
    let mut rows = Vec::new();
    for (name, value) in &now {
        let before = start.iter().find(|(other, _)| other == name);
        let before = before.map_or("none", |(_, value)| value);
        let remark = if before == value {
            String::new()
        } else {
            format!("({before} at the start)")
        };
        rows.push(vec![name.clone(), value.clone(), remark]);
    }
    for (name, value) in &start {
        if now.iter().all(|(other, _)| other != name) {
            let remark = format!("({value} at the start)");
            rows.push(vec![name.clone(), "none".to_owned(), remark]);
        }
    }
    columns(to, &rows)?;
    if view.now != view.start {
        writeln!(
            to,
            "changed until the node stops; to persist a price, set it under [overlay] in the \
             configuration"
        )?;
    }
    Ok(())
}

fn lines(prices: &LinkPrices) -> Vec<(String, String)> {
    let provider = prices.provider.as_deref().unwrap_or("none");
    let mut lines = vec![
        ("link_price_ms".to_owned(), prices.link_price_ms.to_string()),
        ("provider".to_owned(), provider.to_owned()),
        ("inside".to_owned(), prices.inside.to_string()),
    ];
    let link = |LinkCost { peer, cost_ms }: &LinkCost| {
        Some((format!("link {peer}"), format!("{} ms", (*cost_ms)?)))
    };
    lines.extend(prices.link.iter().filter_map(link));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::rendered;

    fn text(view: &PricesView) -> String {
        rendered(|to| show(to, view))
    }

    #[test]
    fn changed_price_shows_its_initial_value() {
        let link = |peer: &str, cost_ms| LinkCost {
            peer: peer.to_owned(),
            cost_ms: Some(cost_ms),
        };
        let start = LinkPrices {
            link_price_ms: 2.5,
            provider: None,
            inside: 1.0,
            link: vec![link("12D3old", 40.0)],
        };
        let mut view = PricesView {
            now: start.clone(),
            start,
        };
        assert_eq!(
            text(&view),
            "link_price_ms  2.5\nprovider       none\ninside         1\nlink 12D3old   40 ms\n"
        );
        view.now.link_price_ms = 20.0;
        view.now.link = vec![link("12D3new", 400.0)];
        let shown = text(&view);
        for line in [
            "link_price_ms  20      (2.5 at the start)\n",
            "link 12D3new   400 ms  (none at the start)\n",
            "link 12D3old   none    (40 ms at the start)\n",
            "changed until the node stops;",
        ] {
            assert!(shown.contains(line), "{shown}");
        }
    }
}

//! `overlay.prices` and `overlay.price_set`: link prices at run time.
//!
//! Names, ranges and error messages are those of the configuration.

use std::sync::Arc;

use libp2p::PeerId;
use opus_config::{
    Config, LinkPrices,
    keys::{self, Key},
    prices::{cost_us, named, thousandths},
};
use opus_ipc::message::{Code, Fault, LinkCost, OverlayPriceSet, PricesView, overlay};
use opus_overlay::price::LINKS_MAX;
use opus_runtime::{Handle, PriceSettings};
use tokio::sync::watch;

use super::ctx::ServiceCtx;

/// Maximum length of a provider name set over IPC.
const PROVIDER_BYTES_MAX: usize = 64;

pub(super) async fn show(ctx: &ServiceCtx) -> Result<PricesView, Fault> {
    Ok(ctx.handle.ask(|core| view(core.prices())).await?)
}

pub(super) async fn set(ctx: &ServiceCtx, params: OverlayPriceSet) -> Result<PricesView, Fault> {
    let set = ctx.handle.ask(move |core| {
        let prices = changed(core.prices(), &params)?;
        core.set_prices(prices);
        Ok(view(core.prices()))
    });
    set.await?
}

/// Applies the link prices of each new configuration.
pub(super) async fn follow(handle: Handle, mut configs: watch::Receiver<Arc<Config>>) {
    while configs.changed().await.is_ok() {
        let prices = configs.borrow_and_update().prices.clone();
        handle.order(move |core| core.configure_prices(prices));
    }
}

/// The prices that result from a change. Errors: a value is invalid, and nothing changes.
fn changed(prices: &PriceSettings, change: &OverlayPriceSet) -> Result<LinkPrices, Fault> {
    let reset = change.reset == Some(true);
    let base = if reset {
        &prices.at_start
    } else {
        &prices.in_force
    };
    let mut new = base.clone();
    if let Some(ms) = change.link_price_ms {
        new.half_us = validated(&keys::OVERLAY_LINK_PRICE_MS, ms)?;
    }
    if let Some(provider) = &change.provider {
        if provider.len() > PROVIDER_BYTES_MAX {
            let msg = format!("provider must have at most {PROVIDER_BYTES_MAX} bytes");
            return Err(Fault::new(Code::BadRequest, msg));
        }
        new.provider = named(provider);
    }
    if let Some(share) = change.inside {
        new.inside_permille = validated(&keys::OVERLAY_INSIDE, share)?;
    }
    for LinkCost { peer, cost_ms } in &change.link {
        let bad = |why: String| Fault::new(Code::BadRequest, format!("link to {peer:?}: {why}"));
        let id: PeerId = peer
            .parse()
            .map_err(|error| bad(format!("no peer id: {error}")))?;
        if opus_swarm::node_id(&id).is_none() {
            return Err(bad("no node has this id: its key is not ed25519".to_owned()));
        }
        match cost_ms {
            Some(ms) => new.links.insert(id, cost_us(*ms).map_err(bad)?),
            None => new.links.remove(&id),
        };
    }
    if new.links.len() > LINKS_MAX {
        let msg = format!("at most {LINKS_MAX} peers can have a cost of their own");
        return Err(Fault::new(Code::Quota, msg).help("opus-node prices"));
    }
    Ok(new)
}

/// Validates a value for a configuration key, and converts it to thousandths.
fn validated(key: &Key, value: f64) -> Result<u32, Fault> {
    let accepted = key.accept(&value.into());
    accepted.map_err(|why| Fault::new(Code::BadRequest, format!("{key}: {why}")))?;
    Ok(thousandths(value))
}

fn view(prices: &PriceSettings) -> PricesView {
    PricesView {
        now: line(&prices.in_force),
        start: line(&prices.at_start),
    }
}

fn line(prices: &LinkPrices) -> overlay::LinkPrices {
    let ms = |us: u32| f64::from(us) / 1e3;
    let link = |(peer, &us): (&PeerId, &u32)| LinkCost {
        peer: peer.to_string(),
        cost_ms: Some(ms(us)),
    };
    overlay::LinkPrices {
        link_price_ms: ms(prices.half_us),
        provider: prices.provider.clone(),
        inside: f64::from(prices.inside_permille) / 1e3,
        link: prices.links.iter().map(link).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer() -> PeerId {
        let key = libp2p::identity::Keypair::generate_ed25519();
        key.public().to_peer_id()
    }

    fn link(peer: PeerId, cost_ms: Option<f64>) -> OverlayPriceSet {
        OverlayPriceSet {
            link: vec![LinkCost {
                peer: peer.to_string(),
                cost_ms,
            }],
            ..OverlayPriceSet::default()
        }
    }

    #[test]
    fn omitted_values_stay_and_reset_applies_first() {
        let (near, far) = (peer(), peer());
        let mut prices = PriceSettings::default();
        prices.at_start.half_us = 2_500;
        prices.in_force.provider = Some("AS1".to_owned());
        prices.in_force.links.insert(near, 7_000);
        let new = changed(&prices, &link(far, Some(40.0))).unwrap();
        assert_eq!(new.provider.as_deref(), Some("AS1"));
        assert_eq!((new.links[&near], new.links[&far]), (7_000, 40_000));
        let fewer = changed(&prices, &link(near, None)).unwrap();
        assert!(fewer.links.is_empty());
        let reset = OverlayPriceSet {
            reset: Some(true),
            ..link(far, Some(40.0))
        };
        let new = changed(&prices, &reset).unwrap();
        assert_eq!(new.half_us, 2_500);
        assert_eq!(new.provider, None);
        assert_eq!(new.links.len(), 1);
    }

    #[test]
    fn error_names_the_invalid_value() {
        let prices = PriceSettings::default();
        let refused = |change: &OverlayPriceSet| changed(&prices, change).unwrap_err().msg;
        let inside = OverlayPriceSet {
            inside: Some(0.0),
            ..OverlayPriceSet::default()
        };
        assert!(refused(&inside).starts_with("overlay.inside: 0.0 is invalid, must be"));
        let long = OverlayPriceSet {
            provider: Some("a".repeat(65)),
            ..OverlayPriceSet::default()
        };
        assert!(refused(&long).contains("at most 64 bytes"));
        assert!(refused(&link(peer(), Some(0.0))).contains("from 0.001 to 60000"));
        let mut invalid = link(peer(), Some(1.0));
        invalid.link[0].peer = "bob".to_owned();
        assert!(refused(&invalid).starts_with("link to \"bob\": no peer id"));
        invalid.link[0].peer = PeerId::random().to_string();
        assert!(refused(&invalid).contains("not ed25519"));
        let many = (0..=LINKS_MAX).map(|_| link(peer(), Some(1.0)).link.remove(0));
        let many = OverlayPriceSet {
            link: many.collect(),
            ..OverlayPriceSet::default()
        };
        assert!(refused(&many).contains("at most 1024 peers"));
    }
}

//! `serve-site`: the replica of a static site, which a node starts in its sandbox.

use std::path::Path;

use opus_content::PieceDir;
use opus_fetch::Digest;
use opus_web::WebReplica;

use super::{
    executor::{Signals, run_to_end},
    exit::{Exit, Failure},
};

pub(super) fn serve_site(dir: &Path, manifest: Digest) -> Result<Exit, Failure> {
    let failure = |error| Failure::failed(format!("cannot serve the site: {error}"));
    run_to_end(async {
        let mut signals = Signals::stops()?;
        let replica = WebReplica::of_process(PieceDir::new(dir), manifest).await;
        let served = opus_web::serve_site(replica.map_err(failure)?, signals.next()).await;
        served.map(|()| Exit::Done).map_err(failure)
    })
}

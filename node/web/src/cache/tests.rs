//! The bound of a shelf, and its shared loads. An entry is its own size.

use std::{cell::Cell, time::Duration};

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::*;

const LOAD: Duration = Duration::from_secs(1);

fn shelf() -> Shelf<usize> {
    Shelf::new(SHELF_BYTES, |&bytes| bytes)
}

fn key(site: u64) -> CacheKey {
    (site, Digest::of(b""), Coding::Identity)
}

/// Returns whether the entry had to be loaded.
async fn misses(shelf: &Shelf<usize>, site: u64, bytes: usize) -> bool {
    let is_loaded = Cell::new(false);
    let load = || async {
        is_loaded.set(true);
        sleep(LOAD).await;
        Ok(bytes)
    };
    assert_eq!(*shelf.get(key(site), load).await.unwrap(), bytes);
    is_loaded.get()
}

#[tokio::test(start_paused = true)]
async fn full_shelf_keeps_its_bound_and_recent_pieces() {
    let shelf = shelf();
    for site in 0..200 {
        assert!(misses(&shelf, site, PIECE_BYTES).await);
        assert!(shelf.0.len() * PIECE_BYTES <= SHELF_BYTES);
    }

    for site in 184..200 {
        assert!(!misses(&shelf, site, PIECE_BYTES).await, "{site}");
    }
}

#[tokio::test(start_paused = true)]
async fn keeps_at_most_two_entries_larger_than_the_shelf() {
    let shelf = shelf();
    for site in 0..5 {
        assert!(misses(&shelf, site, 2 * SHELF_BYTES).await);
        assert!(!misses(&shelf, site, 2 * SHELF_BYTES).await);
        assert!(shelf.0.len() <= 2);
    }
}

#[tokio::test(start_paused = true)]
async fn crowd_shares_one_load() {
    let shelf = shelf();
    let loads = join_all((0..20).map(|_| misses(&shelf, 0, 1))).await;
    assert_eq!(loads.into_iter().filter(|&missed| missed).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn crowd_retries_at_once_and_failure_is_not_kept() {
    let (shelf, start) = (shelf(), Instant::now());
    let fail = || async {
        sleep(LOAD).await;
        Err(io::ErrorKind::TimedOut.into())
    };
    let results = join_all((0..20).map(|_| shelf.get(key(0), fail))).await;
    assert!(results.iter().all(Result::is_err));
    assert_eq!(start.elapsed(), 2 * LOAD);

    assert!(shelf.0.is_empty());
    assert!(misses(&shelf, 0, 1).await);
}

//! Names that exist at the receiver.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt, PermissionsExt, symlink},
};

use super::{Pair, fails, list, names_in};
use crate::bench::noise;

#[tokio::test(flavor = "multi_thread")]
async fn existing_name_fails_and_the_transfer_stays_on_offer() {
    let pair = Pair::new().await;
    pair.write("report", b"new");
    pair.write("in/report", b"earlier");

    let mut send = pair.send("report");
    fails(&mut pair.receive("in"), 1, "in/report exists").await;
    assert_eq!(pair.read("in/report"), b"earlier");
    assert_eq!(names_in(&pair.bench.path("in")), ["report"]);

    send.logs("in/report exists").await;
    pair.receive("in --update").succeeds().await;
    send.succeeds().await;
    pair.assert_arrived("report");
}

#[tokio::test(flavor = "multi_thread")]
async fn update_replaces_only_what_has_changed() {
    let pair = Pair::new().await;
    let mut large = noise(3_000_000);
    pair.write("work/large", &large);
    pair.write("work/moved", &noise(2_000_001)[1..]);
    for number in 0..40 {
        pair.write(&format!("work/small/{number}"), &noise(number + 1));
    }
    pair.transfer("work", "").await;

    large[1_500_000] ^= 1;
    pair.write("work/large", &large);
    pair.write("work/small/7", b"changed");
    fs::rename(
        pair.bench.path("work/moved"),
        pair.bench.path("work/small/moved"),
    )
    .unwrap();
    fs::set_permissions(
        pair.bench.path("work/small/9"),
        Permissions::from_mode(0o755),
    )
    .unwrap();
    // The receiver's own change has the same size and time as the sender's file.
    let time = fs::metadata(pair.bench.path("work/small/0"))
        .unwrap()
        .modified();
    pair.write("in/work/small/0", b"?");
    let edited = fs::File::open(pair.bench.path("in/work/small/0")).unwrap();
    edited.set_modified(time.unwrap()).unwrap();

    let inode = |number| {
        fs::metadata(pair.bench.path(&format!("in/work/small/{number}")))
            .unwrap()
            .ino()
    };
    let sent = async || pair.nodes[0].status().await.traffic.unwrap().sent;
    let (before, sent_before) = ((0..40).map(inode).collect::<Vec<_>>(), sent().await);
    pair.transfer("work", "--update").await;

    let replaced = (0..40).filter(|&number| inode(number) != before[number]);
    assert_eq!(replaced.collect::<Vec<_>>(), [0, 7, 9]);
    let travelled = sent().await - sent_before;
    assert!(travelled < 400_000, "{travelled} bytes");

    let mut copy = list(&pair.bench.path("in/work"));
    assert!(
        copy.remove(std::path::Path::new("moved")).is_some(),
        "nothing is deleted"
    );
    assert!(copy == list(&pair.bench.path("work")));
}

#[tokio::test(flavor = "multi_thread")]
async fn update_follows_no_link_at_the_receiver() {
    let pair = Pair::new().await;
    pair.write("work/file", b"new");
    pair.write("work/sub/file", b"new");
    pair.write("in/private/file", b"earlier");
    fs::create_dir(pair.bench.path("in/work")).unwrap();
    symlink("../private/file", pair.bench.path("in/work/file")).unwrap();
    symlink("../private", pair.bench.path("in/work/sub")).unwrap();

    let mut send = pair.send("work");
    fails(
        &mut pair.receive("in --update"),
        1,
        "in/work/sub is a folder at only one",
    )
    .await;
    fs::remove_file(pair.bench.path("in/work/sub")).unwrap();
    pair.receive("in --update").succeeds().await;
    send.succeeds().await;

    pair.assert_arrived("work");
    assert_eq!(pair.read("in/private/file"), b"earlier");
}

//! Samples of the members, for the choice of partners.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{Hint, HomeRouter, NodeId};

use super::{OVERLAY, World, contact, id};
use crate::{Command, Event, SampledMember};

fn sample(world: &mut World, index: usize) -> Vec<SampledMember> {
    let since = world.net.events.len();
    world.command(index, Command::Sample { overlay: OVERLAY });
    let Some((.., Event::Sample { members, .. })) = world.net.events.get(since) else {
        panic!("the answer comes at once");
    };
    members.clone()
}

fn ids(members: &[SampledMember]) -> BTreeSet<NodeId> {
    members.iter().map(|member| member.contact.id).collect()
}

#[test]
fn member_without_a_parent_samples_root_and_reachable_members() {
    let mut world = World::new(1, 60);
    world.join(1);
    let introduce = Command::Introduce {
        overlay: OVERLAY,
        members: (1..60).map(contact).collect(),
        near: false,
    };
    world.command(1, introduce);
    world.command(1, Command::Suspect(id(2)));

    let members = sample(&mut world, 1);
    let sampled = ids(&members);
    assert_eq!((members.len(), sampled.len()), (32, 32));
    assert!(sampled.contains(&id(0)));
    assert!(!sampled.contains(&id(1)) && !sampled.contains(&id(2)));
    for member in &members {
        assert_eq!(member.contact, contact(member.contact.id.index() as usize));
    }
    assert_ne!(ids(&sample(&mut world, 1)), sampled);
}

#[test]
fn members_of_a_small_overlay_soon_sample_nearly_all_others() {
    for (nodes, are_homes) in [(5, false), (20, false), (5, true), (20, true)] {
        let mut world = World::new(2, nodes);
        for index in 0..nodes {
            world.join(index);
            if are_homes && index > 0 {
                let hint = Hint::behind(HomeRouter::ChangesPorts);
                world.command(index, Command::Hint(hint));
            }
            world.run_for(Duration::from_millis(100));
        }
        world.run_secs(5);

        for index in 0..nodes {
            let members = sample(&mut world, index);
            let (known, others) = (members.len(), nodes - 1);
            println!("homes: {are_homes}; member {index} knows {known} of {others}");
            assert!(known >= others * 3 / 4);
            assert!(index == 0 || members[0].rtt_us.is_some());
        }
    }
}

//! Passes the charter between the site, which spreads it, and the gatekeeper, which enforces it.

use opus_member::RosterCommand;
use opus_site::{Command, DirectoryCommand};

use super::ctx::RuntimeCtx;

/// Gives the newer charter to the side that has the older one. Spreads and stores any change.
pub(super) fn sync(ctx: &mut RuntimeCtx) {
    let Some(gatekeeper) = ctx.gatekeeper.clone() else {
        return;
    };
    let name = gatekeeper.read().network().charter();
    let enforced = gatekeeper.read().version();
    match ctx.site().app(&name) {
        Ok(row) if row.app.spec.version == enforced => {}
        Ok(row) if row.app.spec.version > enforced => {
            gatekeeper.change(|it| it.learn(&row.app.signed.encode()));
        }
        Ok(_) | Err(_) => {
            let signed = gatekeeper.read().charter().map(<[u8]>::to_vec);
            if let Some(signed) = signed {
                ctx.site_command(Command::Directory(DirectoryCommand::RestoreSpec(signed)));
            }
        }
    }
    ctx.roster_command(RosterCommand::Spread);
    gatekeeper.flush_later();
}

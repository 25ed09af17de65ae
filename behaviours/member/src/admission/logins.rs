//! The statements that carry the records of logins.

use opus_core::NodeId;

use super::Admission;
use crate::{
    logins::{LoginBook, LoginRecord},
    machines::MachineState,
    roster::StatementError,
    statement::{Claim, Statement},
};

impl Admission {
    /// Returns the records of all gateways.
    pub fn login_book(&self) -> LoginBook {
        let records = self.roster.after(0).filter_map(|entry| {
            let Claim::Login(record) = &entry.statement.claim else {
                return None;
            };
            Some((entry.statement.node, record.clone()))
        });
        LoginBook::new(self.me, records)
    }

    /// Signs and stores a record from [`LoginBook::take_written`].
    pub fn state_login(&mut self, now_s: u64, record: LoginRecord) -> Result<(), StatementError> {
        let claim = Claim::Login(record);
        let statement = Statement::sign(&self.network, &self.secret, self.me, claim);
        self.accept(now_s, statement, None)
    }

    /// Returns whether `node` is still a member, so that its records of logins may count.
    pub fn trusts_logins_of(&self, node: NodeId) -> bool {
        self.machine(node).state == MachineState::Member
    }
}

//! Pins that a parent lends to forked children, because it could not duplicate them. The loan is one more owner of the pin.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use super::{inherited::registry, records::Records, witness::WitnessId};

/// How often a parent checks whether its children still need the pins that it has dropped.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether this process has lent pins, and no thread polls them.
static MAY_NEED_POLLING: AtomicBool = AtomicBool::new(false);

/// Starts a thread that ends loans, if this process has any. Called when a reference to a pin with several owners is dropped.
pub(super) fn start_polling() {
    if MAY_NEED_POLLING.load(SeqCst) {
        let mut registry = registry();
        let lent = &mut registry.lent;
        // Without the thread, the next fork or `let_go` ends the loans.
        lent.is_polling = lent.is_polling || thread::Builder::new().name("star-pins".into()).spawn(poll).is_ok();
        lent.update_flag();
    }
}

/// Runs until no loan is left whose end can be detected.
fn poll() {
    loop {
        thread::park_timeout(POLL_INTERVAL);
        crate::let_go();
        let mut registry = registry();
        if !registry.lent.has_witnessed_loans() {
            registry.lent.is_polling = false;
            return;
        }
    }
}

/// The lent pins of this process.
#[derive(Debug)]
pub(super) struct LentPins {
    loans: BTreeMap<LoanKey, Loan>,
    is_polling: bool,
}

/// The address of a reader's pin table, and the index of the pin's word in it.
type LoanKey = (usize, usize);

fn key_of(records: &Records, word: usize) -> LoanKey {
    (records.memory.addresses().start, word)
}

#[derive(Debug)]
struct Loan {
    records: Arc<Records>,
    /// One entry for each fork. `None` stands for those without a witness, which keep the pin until this process exits.
    borrowers: BTreeSet<Option<WitnessId>>,
}

impl LentPins {
    pub(super) const fn new() -> Self {
        Self { loans: BTreeMap::new(), is_polling: false }
    }

    /// Keeps the pin in `word` until `borrower` is gone.
    ///
    /// If another thread has just ended that pin, the loan only prolongs the next pin in this word.
    pub(super) fn lend(&mut self, records: &Arc<Records>, word: usize, borrower: Option<WitnessId>) {
        let loan = self.loans.entry(key_of(records, word)).or_insert_with(|| {
            records.pin_word(word).add_owner();
            Loan { records: Arc::clone(records), borrowers: BTreeSet::new() }
        });
        loan.borrowers.insert(borrower);
        self.update_flag();
    }

    /// Returns whether the pin in `word` stands only for earlier children.
    pub(super) fn is_only_lent(&self, records: &Records, word: usize) -> bool {
        self.loans.contains_key(&key_of(records, word)) && records.pin_word(word).has_one_owner()
    }

    /// Ends the loans whose borrowers are all gone.
    pub(super) fn reclaim(&mut self) {
        let mut is_gone = BTreeMap::new();
        self.loans.retain(|(_, word), loan| {
            loan.borrowers.retain(|one| !one.is_some_and(|id| *is_gone.entry(id).or_insert_with(|| id.is_gone())));
            if loan.borrowers.is_empty() {
                loan.records.pin_word(*word).remove_owner();
            }
            !loan.borrowers.is_empty()
        });
        self.update_flag();
    }

    /// Ends the parent's loans in the private pin tables of a child, which has no polling thread either.
    pub(super) fn reset(&mut self) {
        self.loans.iter().for_each(|((_, word), loan)| loan.records.pin_word(*word).remove_owner());
        *self = Self::new();
        self.update_flag();
    }

    fn has_witnessed_loans(&self) -> bool {
        self.loans.values().any(|loan| !loan.borrowers.contains(&None))
    }

    fn update_flag(&self) {
        MAY_NEED_POLLING.store(!self.is_polling && self.has_witnessed_loans(), SeqCst);
    }
}

//! Matches every import with the export that authorizes it, and finds imports that form a cycle.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::ids::AccountName;

use super::{Access, Export, Import, Kind, Sharing};

/// An import, with the export that authorizes it or the reason why it is inactive.
#[derive(Clone, Copy, Debug)]
pub struct ResolvedImport<'a> {
    /// The importing account.
    pub importer: &'a AccountName,
    /// The import.
    pub import: &'a Import,
    /// The export.
    pub export: Result<&'a Export, ImportFault>,
}

/// Why an import is inactive.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ImportFault {
    /// The exporting account does not exist, or is not loaded yet.
    #[error("account not defined")]
    UnknownAccount,
    /// No export covers the subject and admits the importer.
    #[error("{} import not authorized", .0.name())]
    NotAuthorized(Kind),
    /// An earlier import of the account is the same.
    #[error("{} import already exists", .0.name())]
    Duplicate(Kind),
    /// The import leads back to itself through other imports.
    #[error("import forms a cycle")]
    Cycle,
    /// The account imports a subject from itself under the same name, which has no effect.
    #[error("the account imports its own subject")]
    Redundant,
}

/// Resolves the imports of all accounts. The result depends only on the arguments and their order, so all
/// servers deactivate the same import of a cycle.
pub fn resolve<'a>(
    accounts: impl IntoIterator<Item = (&'a AccountName, &'a Sharing)>,
) -> Vec<ResolvedImport<'a>> {
    let accounts: BTreeMap<_, _> = accounts.into_iter().collect();
    let mut active = ActiveImports::default();
    let mut resolved = Vec::new();
    for (&importer, &sharing) in &accounts {
        for import in &sharing.imports {
            let exporter = accounts.get(&import.account).ok_or(ImportFault::UnknownAccount);
            let export = exporter
                .and_then(|&exporter| authorize(exporter, importer, import))
                .and_then(|export| active.add(importer, import).map(|()| export));
            resolved.push(ResolvedImport { importer, import, export });
        }
    }
    resolved
}

/// An export of exactly the imported subject decides alone, so that a wider export does not open it.
fn authorize<'a>(
    exporter: &'a Sharing,
    importer: &AccountName,
    import: &Import,
) -> Result<&'a Export, ImportFault> {
    let subject = import.subjects.exported();
    let of_kind = || exporter.exports.iter().filter(|export| export.kind == import.kind);
    let has_exact = of_kind().any(|export| export.subject == *subject);
    let covers = |export: &&Export| {
        if has_exact { export.subject == *subject } else { subject.is_subset_of(&export.subject) }
    };
    let admits = |export: &&Export| match &export.access {
        Access::Public => true,
        Access::Accounts(accounts) => accounts.contains(importer),
        Access::AccountToken(position) => {
            position.checked_sub(1).and_then(|at| subject.tokens().nth(at)) == Some(importer.as_str())
        }
        Access::Activation => import.is_activated,
    };
    of_kind().filter(covers).find(admits).ok_or(ImportFault::NotAuthorized(import.kind))
}

/// The imports accepted so far, by importer.
#[derive(Default)]
struct ActiveImports<'a>(BTreeMap<&'a AccountName, Vec<&'a Import>>);

impl<'a> ActiveImports<'a> {
    fn add(&mut self, importer: &'a AccountName, import: &'a Import) -> Result<(), ImportFault> {
        let subjects = &import.subjects;
        if import.account == *importer && subjects.local() == subjects.exported() {
            return Err(ImportFault::Redundant);
        }
        let is_same = |known: &Import| {
            (known.kind, &known.account, &known.subjects) == (import.kind, &import.account, subjects)
        };
        if self.of(importer).any(is_same) {
            return Err(ImportFault::Duplicate(import.kind));
        }
        if self.leads_back(importer, import) {
            return Err(ImportFault::Cycle);
        }
        self.0.entry(importer).or_default().push(import);
        Ok(())
    }

    fn of(&self, importer: &AccountName) -> impl Iterator<Item = &'a Import> {
        self.0.get(importer).into_iter().flatten().copied()
    }

    /// Follows the imported subjects through the exporter's own imports. Each import is followed once, which
    /// bounds the search; the router also refuses to enter an import twice.
    fn leads_back(&self, importer: &AccountName, new: &'a Import) -> bool {
        let mut followed = BTreeSet::new();
        let mut open = vec![(&new.account, new.subjects.exported().as_bytes().to_vec())];
        while let Some((account, filter)) = open.pop() {
            for (at, next) in self.of(account).enumerate().filter(|(_, next)| next.kind == new.kind) {
                let Some(exported) = next.subjects.filter_to_exported(&filter) else { continue };
                if next.account == *importer && new.subjects.filter_to_exported(&exported).is_some() {
                    return true;
                }
                if followed.insert((account, at)) {
                    open.push((&next.account, exported));
                }
            }
        }
        false
    }
}

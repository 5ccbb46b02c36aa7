//! Finds rows that no poll reads, because they were inserted with the id of a transaction that the position already covers.
//!
//! A row's `xmin` can not tell, because an update changes it too. So the position keeps track of the rows that it covers, and an
//! audit looks for others. Its work does not grow with the table.

use serde::{Deserialize, Serialize};

use super::position::{IdRanges, Transactions};
use super::table::{NewRows, Table};

/// What is known about the rows that the position covers.
#[derive(Clone, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Known {
    /// Their ids, if those are integers with an index.
    Ids(IdRanges),
    Census(Census),
}

/// Deleting covered rows can only raise `oldest_txid` and lower `rows`.
#[derive(Clone, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Census {
    /// `i64::MAX` if there are no rows.
    pub(super) oldest_txid: i64,
    /// The number of rows from a recent transaction id on.
    pub(super) rows: i64,
    pub(super) from_txid: i64,
}

impl Known {
    /// Takes the rows that these transactions have now as given.
    pub(super) async fn read(table: &Table<'_>, covered: &Transactions) -> anyhow::Result<Self> {
        Ok(if table.has_ordered_ids {
            Self::Ids(table.used_ids(covered).await?)
        } else {
            Self::Census(table.census(covered, covered.end).await?.0)
        })
    }

    pub(super) fn add_poll(&mut self, new: &NewRows) {
        if let Self::Census(census) = self {
            census.oldest_txid = census.oldest_txid.min(new.oldest_txid);
            census.rows += new.count;
        }
    }

    pub(super) fn add_id(&mut self, id: i64) {
        if let Self::Ids(ids) = self {
            ids.insert(id, id);
        }
    }

    /// Describes the rows of the stored transactions that were not read, if there are any. They are known from then on.
    pub(super) async fn audit(
        &mut self,
        table: &Table<'_>,
        stored: &Transactions,
    ) -> anyhow::Result<Option<String>> {
        match self {
            Self::Ids(ids) => {
                let Some((count, first, last)) = table.rows_outside(ids, stored).await? else {
                    return Ok(None);
                };
                *self = Self::read(table, stored).await?;
                Ok(Some(format!("{count} rows with ids from {first} to {last}")))
            }
            Self::Census(known) => {
                let (census, rows) = table.census(stored, known.from_txid).await?;
                let unread = if census.oldest_txid < known.oldest_txid {
                    Some(format!("rows with txid {}, and possibly others,", census.oldest_txid))
                } else {
                    (rows > known.rows).then(|| format!("at least {} rows", rows - known.rows))
                };
                *known = census;
                Ok(unread)
            }
        }
    }
}

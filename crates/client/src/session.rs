//! The newest thing this client has seen, so that it can ask never to read below it.

use std::time::Duration;

use berth_proto::token::ReadToken;
use berth_proto::v1;
use parking_lot::Mutex;
use tokio::time::Instant;
use uuid::Uuid;

/// For how long nothing but another cluster has to answer before it is taken for the one that is meant: an outage may take a while.
const STRANGER_FOR: Duration = Duration::from_secs(60);

/// The newest read token seen.
#[derive(Debug, Default)]
pub(crate) struct Session {
    newest: Mutex<Option<Newest>>,
}

#[derive(Debug)]
struct Newest {
    mark: Mark,
    token: Vec<u8>,
    /// Since when another cluster answers, and this one does not.
    stranger_since: Option<Instant>,
}

impl Newest {
    fn new(mark: Mark, token: &[u8]) -> Self {
        Self { mark, token: token.to_vec(), stranger_since: None }
    }
}

/// What an answer was read at. Marks of one cluster are ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Mark {
    pub(crate) cluster: Uuid,
    /// How often the cluster was restored from a backup: its revisions go back then.
    pub(crate) restore_epoch: u32,
    pub(crate) revision: u64,
}

impl Mark {
    pub(crate) fn of(header: &v1::ResponseHeader) -> Self {
        match ReadToken::decode(&header.token) {
            Ok(token) => Self {
                cluster: token.cluster,
                restore_epoch: token.restore_epoch,
                revision: token.revision.0,
            },
            Err(_) => Self { revision: header.revision, ..Self::default() },
        }
    }

    /// Whether this is older than `other`. What is of another cluster is not comparable, and no reason to refuse it.
    pub(crate) fn is_before(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self < other
    }
}

impl Session {
    /// Takes note of an answer's header. What is of another cluster than those before says nothing of that one.
    pub(crate) fn observe(&self, header: Option<&v1::ResponseHeader>) {
        if let Some(header) = header.filter(|header| !header.token.is_empty()) {
            self.observe_mark(Mark::of(header), &header.token);
        }
    }

    /// The same, where it is known what the answer was read at. False where it is of another cluster.
    pub(crate) fn observe_mark(&self, mark: Mark, token: &[u8]) -> bool {
        let mut newest = self.newest.lock();
        match newest.as_mut() {
            Some(newest) if newest.mark.cluster != mark.cluster => return false,
            Some(newest) if newest.mark >= mark => newest.stranger_since = None,
            _ => *newest = Some(Newest::new(mark, token)),
        }
        true
    }

    /// Whether another cluster, which has just answered, has been the only one to do so for long.
    pub(crate) fn is_silent(&self, now: Instant) -> bool {
        let mut newest = self.newest.lock();
        newest.as_mut().is_none_or(|newest| {
            now.saturating_duration_since(*newest.stranger_since.get_or_insert(now)) >= STRANGER_FOR
        })
    }

    /// Begins anew with another cluster.
    pub(crate) fn turn_to(&self, mark: Mark, token: &[u8]) {
        *self.newest.lock() = Some(Newest::new(mark, token));
    }

    /// Goes on with a session of an earlier process.
    pub(crate) fn resume(&self, mark: Mark) {
        let Mark { cluster, restore_epoch, revision } = mark;
        let token = ReadToken { cluster, restore_epoch, revision: berth_core::Revision(revision) };
        let mut newest = self.newest.lock();
        if newest.as_ref().is_none_or(|newest| newest.mark.is_before(&mark)) {
            *newest = Some(Newest::new(mark, &token.encode()));
        }
    }

    /// The token of the newest answer, where that is newer than this one. What was read before the cluster was restored is not
    /// compared with it: the cluster says that it is lost.
    pub(crate) fn newer_than(&self, token: &[u8]) -> Option<Vec<u8>> {
        let token = ReadToken::decode(token).ok()?;
        let newest = self.newest.lock();
        let newest = newest.as_ref()?;
        let is_of_one =
            (newest.mark.cluster, newest.mark.restore_epoch) == (token.cluster, token.restore_epoch);
        (is_of_one && newest.mark.revision > token.revision.0).then(|| newest.token.clone())
    }

    /// The token of the newest answer.
    pub(crate) fn token(&self) -> Option<Vec<u8>> {
        self.newest.lock().as_ref().map(|newest| newest.token.clone())
    }

    /// What the newest answer was read at.
    pub(crate) fn mark(&self) -> Option<Mark> {
        self.newest.lock().as_ref().map(|newest| newest.mark)
    }

    /// The same, with the token that proves it.
    pub(crate) fn newest(&self) -> Option<(Mark, Vec<u8>)> {
        self.newest.lock().as_ref().map(|newest| (newest.mark, newest.token.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_answers_do_not_replace_newer_ones() {
        let session = Session::default();
        let header = |revision, token: &'static [u8]| v1::ResponseHeader {
            revision,
            token: token.into(),
            ..Default::default()
        };
        assert_eq!(session.token(), None);
        session.observe(Some(&header(7, b"seven")));
        session.observe(Some(&header(5, b"five")));
        session.observe(None);
        assert_eq!(session.token().as_deref(), Some(b"seven".as_slice()));
    }

    #[test]
    fn a_cluster_is_silent_once_nobody_but_another_has_answered_for_a_while() {
        let session = Session::default();
        let mark = |cluster| Mark { cluster: Uuid::from_u128(cluster), restore_epoch: 0, revision: 5 };
        let began = Instant::now();
        assert!(session.observe_mark(mark(1), b"one") && !session.observe_mark(mark(2), b"two"));
        assert!(!session.is_silent(began) && !session.is_silent(began + STRANGER_FOR / 2));
        assert!(session.observe_mark(mark(1), b"one"), "one of its nodes is there");
        assert!(!session.is_silent(began + STRANGER_FOR));
        assert!(session.is_silent(began + STRANGER_FOR * 2));
    }

    #[test]
    fn a_restored_cluster_goes_on_with_lower_revisions() {
        let session = Session::default();
        let header = |cluster, restore_epoch, revision| {
            let token = ReadToken {
                cluster: Uuid::from_u128(cluster),
                restore_epoch,
                revision: berth_core::Revision(revision),
            };
            v1::ResponseHeader { revision, token: token.encode(), ..Default::default() }
        };
        for (cluster, restore_epoch, revision, is_newer) in
            [(1, 0, 50, true), (1, 1, 20, true), (1, 0, 60, false), (1, 1, 21, true), (2, 0, 70, false)]
        {
            let told = header(cluster, restore_epoch, revision);
            session.observe(Some(&told));
            assert_eq!(session.token().as_deref() == Some(&told.token[..]), is_newer, "{told:?}");
        }
    }
}

//! Tracks the newest read token that the client has seen, for monotonic reads.

use std::sync::OnceLock;

use berth_proto::token::ReadToken;
use berth_proto::v1;
use parking_lot::Mutex;
use tokio::sync::watch;
use uuid::Uuid;

#[derive(Debug, Default)]
pub(crate) struct Session {
    /// The cluster that the client chose first. `newest` overrides it.
    first_cluster: OnceLock<Uuid>,
    newest: Mutex<Option<SessionState>>,
    /// Number of times that the restore epoch rose.
    pub(crate) restores: watch::Sender<u64>,
}

#[derive(Debug)]
struct SessionState {
    position: ReadPosition,
    token: Vec<u8>,
}

impl SessionState {
    fn new(position: ReadPosition, token: &[u8]) -> Self {
        Self { position, token: token.to_vec() }
    }
}

/// The point in a cluster's history at which a response was read. Positions of one cluster are ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct ReadPosition {
    pub(crate) cluster: Uuid,
    /// Unix time of the last restore, or 0.
    pub(crate) restore_epoch: u32,
    pub(crate) revision: u64,
}

impl ReadPosition {
    pub(crate) fn from_header(header: &v1::ResponseHeader) -> Self {
        match ReadToken::decode(&header.token) {
            Ok(token) => Self {
                cluster: token.cluster,
                restore_epoch: token.restore_epoch,
                revision: token.revision.0,
            },
            Err(_) => Self { revision: header.revision, ..Self::default() },
        }
    }

    pub(crate) fn is_superseded_by(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self.restore_epoch < other.restore_epoch
    }

    fn token(self) -> impl AsRef<[u8]> {
        let Self { cluster, restore_epoch, revision } = self;
        ReadToken { cluster, restore_epoch, revision: berth_core::Revision(revision) }.encode()
    }

    /// Returns false for positions of different clusters, which are not comparable.
    pub(crate) fn is_before(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self < other
    }
}

impl Session {
    /// Chooses `cluster`, unless the session has one. Returns the first choice.
    pub(crate) fn choose(&self, cluster: Uuid) -> Uuid {
        *self.first_cluster.get_or_init(|| cluster)
    }

    pub(crate) fn has_cluster(&self) -> bool {
        self.first_cluster.get().is_some()
    }

    pub(crate) fn cluster(&self) -> Option<Uuid> {
        self.position().map(|position| position.cluster).or(self.first_cluster.get().copied())
    }

    /// Advances the session. Returns false if the position belongs to a foreign cluster or a superseded node.
    pub(crate) fn observe_position(&self, position: ReadPosition, token: &[u8]) -> bool {
        let mut newest = self.newest.lock();
        let superseded =
            newest.as_ref().map(|newest| newest.position).filter(|old| old.is_superseded_by(&position));
        match newest.as_mut() {
            None if self.choose(position.cluster) != position.cluster => return false,
            Some(newest) if position.is_superseded_by(&newest.position) => return false,
            Some(newest) if newest.position.cluster != position.cluster => return false,
            Some(newest) if newest.position >= position => {}
            _ => *newest = Some(SessionState::new(position, token)),
        }
        drop(newest);
        if let Some(old) = superseded {
            let (from, to) = (old.restore_epoch, position.restore_epoch);
            tracing::warn!(from, to, "the cluster has a new restore epoch; recent writes may be lost");
            self.restores.send_modify(|count| *count += 1);
        }
        true
    }

    /// Advances the session after a node rejected a token of restore epoch `from`.
    pub(crate) fn observe_restore(&self, from: u64, to: u64) {
        let current = self.position().filter(|position| u64::from(position.restore_epoch) == from);
        if let (Some(current), Ok(restore_epoch)) = (current, u32::try_from(to)) {
            let position = ReadPosition { restore_epoch, revision: 1, ..current };
            self.observe_position(position, position.token().as_ref());
        }
    }

    pub(crate) fn switch_cluster(&self, position: ReadPosition, token: &[u8]) {
        *self.newest.lock() = Some(SessionState::new(position, token));
    }

    /// Resumes the session of an earlier process.
    pub(crate) fn resume(&self, position: ReadPosition) {
        self.choose(position.cluster);
        let mut newest = self.newest.lock();
        if newest.as_ref().is_none_or(|newest| newest.position.is_before(&position)) {
            *newest = Some(SessionState::new(position, position.token().as_ref()));
        }
    }

    /// Returns the session's token if it is newer than `token`. A token from before a restore is never
    /// replaced, so that the cluster can reject it.
    pub(crate) fn newer_than(&self, token: &[u8]) -> Option<Vec<u8>> {
        let token = ReadToken::decode(token).ok()?;
        let newest = self.newest.lock();
        let newest = newest.as_ref()?;
        let is_comparable =
            (newest.position.cluster, newest.position.restore_epoch) == (token.cluster, token.restore_epoch);
        (is_comparable && newest.position.revision > token.revision.0).then(|| newest.token.clone())
    }

    pub(crate) fn token(&self) -> Option<Vec<u8>> {
        self.newest.lock().as_ref().map(|newest| newest.token.clone())
    }

    pub(crate) fn position(&self) -> Option<ReadPosition> {
        self.newest.lock().as_ref().map(|newest| newest.position)
    }

    pub(crate) fn newest(&self) -> Option<(ReadPosition, Vec<u8>)> {
        self.newest.lock().as_ref().map(|newest| (newest.position, newest.token.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observe(session: &Session, header: &v1::ResponseHeader) {
        session.observe_position(ReadPosition::from_header(header), &header.token);
    }

    #[test]
    fn older_response_does_not_replace_token() {
        let session = Session::default();
        let header = |revision, token: &'static [u8]| v1::ResponseHeader {
            revision,
            token: token.into(),
            ..Default::default()
        };
        assert_eq!(session.token(), None);
        observe(&session, &header(7, b"seven"));
        observe(&session, &header(5, b"five"));
        assert_eq!(session.token().as_deref(), Some(b"seven".as_slice()));
    }

    #[test]
    fn session_accepts_lower_revision_after_restore() {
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
            let received = header(cluster, restore_epoch, revision);
            observe(&session, &received);
            assert_eq!(session.token().as_deref() == Some(&received.token[..]), is_newer, "{received:?}");
        }
    }
}

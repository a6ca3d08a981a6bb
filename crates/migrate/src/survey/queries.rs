//! The hub queries of a survey. A small hub allows few of them, so plans share the last answers.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::{Hub, HubNo};
use berth_reconcile::{Cursor, MODULES_QUERY, Priority, QueryError, QueryResult};
use parking_lot::Mutex;
use serde_json::Value;

use super::MoveSurvey;

const QUERY_TTL: Duration = Duration::from_secs(60);

/// The last query of each kind at each hub. It serves the next plan if the hub's few queries are spent.
#[derive(Default)]
pub struct PlanQueries(Mutex<BTreeMap<(HubNo, PlanQuery), CachedQuery>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PlanQuery {
    Children,
    Modules,
    SampledModules,
    EdgeAgents,
    Queues,
    Count,
}

struct CachedQuery {
    text: String,
    page: Page,
    /// Monotonic time.
    expires: Duration,
}

#[derive(Debug, Clone)]
pub(super) struct Page {
    pub(super) rows: Vec<Value>,
    pub(super) next: Option<Cursor>,
}

impl MoveSurvey<'_> {
    /// Returns the first page. If the query fails, notes that `facts` were not checked.
    pub(super) async fn query(&self, hub: &Hub, kind: PlanQuery, text: &str, facts: String) -> Option<Page> {
        // The twin reads report a missing credential.
        self.term.azure.check_credential(hub).await.ok()?;
        self.first_page(hub, kind, text).await.inspect_err(|error| self.note_gap(facts, error)).ok()
    }

    pub(super) async fn first_page(&self, hub: &Hub, kind: PlanQuery, text: &str) -> QueryResult<Page> {
        if kind != PlanQuery::Modules {
            return self.read_or_reuse(hub, kind, text).await;
        }
        // The sample and the groups both need this page.
        let shared = self.module_pages.get(&hub.no).ok_or_else(QueryError::superseded)?;
        shared.get_or_init(|| self.read_or_reuse(hub, kind, MODULES_QUERY)).await.clone()
    }

    async fn read_or_reuse(&self, hub: &Hub, kind: PlanQuery, text: &str) -> QueryResult<Page> {
        let now = self.term.clock.monotonic();
        if self.own.is_none()
            && let Some(cached) = self.queries.0.lock().get(&(hub.no, kind))
            && cached.text == text
            && now < cached.expires
            && !self.term.azure.may_query(hub)
        {
            return Ok(cached.page.clone());
        }
        let page = self.page_at(hub, text, None).await?;
        let cached = CachedQuery { text: text.to_owned(), page: page.clone(), expires: now + QUERY_TTL };
        self.queries.0.lock().insert((hub.no, kind), cached);
        Ok(page)
    }

    pub(super) async fn page_at(&self, hub: &Hub, text: &str, cursor: Option<&Cursor>) -> QueryResult<Page> {
        let pages = self.term.azure.query(hub, text, Priority::Urgent, |row| Some(row.clone()));
        let page = self.in_time(pages.page_at(cursor)).await?;
        Ok(Page { rows: page.rows, next: page.next })
    }
}

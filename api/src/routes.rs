//! The routes of `/api/v1`, one module for each subject, and the pages of their lists. A handler
//! converts a request to calls of `spline_admin`, and decides nothing.

mod backups;
mod cluster;
mod file_systems;
mod leaderless;
mod mirrors;
mod nvme;
mod pools;
mod session;
mod snapshots;
mod tasks;
mod tenants;
mod tokens;
mod trash;
mod volumes;

use crate::extractors::Json;
use crate::problem::{Problem, invalid};
use axum::Extension;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use spline_admin::MdsClient;
use spline_admin::volumes::Attributes;
use spline_types::{LabelChange, LabelSelector};
use std::collections::BTreeMap;
use std::str::FromStr;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

/// Items of a page, by default and at most.
const PAGE_ITEMS: [u32; 2] = [100, 1000];

/// A client with the rights of the request's token.
type Mds = Extension<MdsClient>;
type Reply<T> = Result<Json<T>, Problem>;
/// A reply whose status depends on what was done.
type Outcome<T> = Result<(StatusCode, Json<T>), Problem>;

/// The routes that need no token.
pub(crate) fn open() -> OpenApiRouter {
    OpenApiRouter::new().nest("/api/v1", session::routes())
}

/// Those that also work without a metadata leader.
pub(crate) fn leaderless() -> OpenApiRouter {
    OpenApiRouter::new().nest("/api/v1", leaderless::routes())
}

/// All others.
pub(crate) fn guarded() -> OpenApiRouter {
    let subjects = [
        cluster::routes(),
        pools::routes(),
        volumes::routes(),
        snapshots::routes(),
        file_systems::routes(),
        nvme::routes(),
        trash::routes(),
        backups::routes(),
        tasks::routes(),
        tenants::routes(),
        mirrors::routes(),
        tokens::routes(),
    ];
    let all = subjects.into_iter().fold(OpenApiRouter::new(), OpenApiRouter::merge);
    OpenApiRouter::new().nest("/api/v1", all)
}

/// A part of a list.
#[derive(Serialize, ToSchema)]
struct Page<T> {
    /// There may be fewer than were asked for, even none, although more follow.
    items: Vec<T>,
    /// `after` for the next page; `null` if this is the last.
    next: Option<String>,
}

/// Which part of a list.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Paging {
    /// The `next` of the page before.
    after: Option<String>,
    /// Most items.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u32>,
}

impl Paging {
    fn limit(&self) -> Result<u32, Problem> {
        let [default, max] = PAGE_ITEMS;
        Some(self.limit.unwrap_or(default))
            .filter(|limit| (1..=max).contains(limit))
            .ok_or_else(|| invalid(format!("limit must be from 1 to {max}")))
    }

    fn after<T: FromStr>(&self) -> Result<Option<T>, Problem> {
        let after = self.after.as_deref().map(str::parse).transpose();
        after.map_err(|_| invalid("after must be the next of a page of this list"))
    }

    /// The first of `items`, which follow `after`. `next` is where further ones begin.
    fn cut<T>(
        &self,
        mut items: Vec<T>,
        next: Option<String>,
        position: impl Fn(&T) -> String,
    ) -> Reply<Page<T>> {
        let limit = self.limit()? as usize;
        let next = if items.len() > limit { Some(position(&items[limit - 1])) } else { next };
        items.truncate(limit);
        Ok(Json(Page { items, next }))
    }

    /// The page of a whole list, in the order of the positions.
    fn of_all<T>(&self, mut all: Vec<T>, position: impl Fn(&T) -> String) -> Reply<Page<T>> {
        all.retain(|item| self.after.as_ref().is_none_or(|after| position(item) > *after));
        all.sort_by_cached_key(&position);
        self.cut(all, None, position)
    }
}

/// A position by which higher numbers come first.
fn descending(number: u64) -> String {
    format!("{:016x}", !number)
}

fn created(is_new: bool) -> StatusCode {
    if is_new { StatusCode::CREATED } else { StatusCode::OK }
}

fn parsed<T: FromStr<Err = String>>(text: &str) -> Result<T, Problem> {
    text.parse().map_err(invalid)
}

fn optional<T: FromStr<Err = String>>(text: Option<&str>) -> Result<Option<T>, Problem> {
    text.map(parsed).transpose()
}

fn selectors(text: Option<&str>) -> Result<Vec<LabelSelector>, Problem> {
    text.into_iter().flat_map(|text| text.split(',')).map(parsed).collect()
}

/// `null` removes a label.
fn label_changes(labels: BTreeMap<String, Option<String>>) -> Result<Vec<LabelChange>, Problem> {
    let change = |(key, value): (String, _)| match value {
        _ if key.contains('=') => Err(invalid(format!("a label's key has no '=': key={key:.64}"))),
        Some(value) => parsed(&format!("{key}={value}")),
        None => parsed(&format!("{key}-")),
    };
    labels.into_iter().map(change).collect()
}

fn new_labels(labels: BTreeMap<String, String>) -> Result<Vec<LabelChange>, Problem> {
    label_changes(labels.into_iter().map(|(key, value)| (key, Some(value))).collect())
}

fn new_attributes(
    pool: Option<&str>,
    labels: BTreeMap<String, String>,
    encrypt: bool,
) -> Result<Attributes, Problem> {
    Ok(Attributes { pool: optional(pool)?, labels: new_labels(labels)?, encrypt })
}

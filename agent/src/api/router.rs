//! Maps a method and path to a handler and to the node that must run it. An unknown path or method
//! yields Docker's `page not found`.
//!
//! In patterns, `/containers/{id}/json` captures one segment and `/images/{name...}/json` one or
//! more, because image names contain slashes. If several routes match, the one with the most
//! literal segments wins, so registration order does not matter.

use super::call::{Call, Params};
use super::reply::Reply;
use crate::error::Result;
use hyper::Method;
use std::pin::Pin;
use std::sync::Arc;

/// Maximum path segments considered. Routes and image names have far fewer.
const SEGMENTS_MAX: usize = 64;

type Answer = Pin<Box<dyn Future<Output = Result<Reply>> + Send>>;
pub(super) type Handler<B> = Arc<dyn Fn(Call<B>) -> Answer + Send + Sync>;

/// The node that handles a route's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// The receiving node. Requests from other nodes are rejected.
    Here,
    /// The receiving node, also for requests from other nodes. The handler checks the origin.
    Each,
    /// The swarm's leader.
    Leader,
    /// The node that has container or task `{id}`. The receiving node is checked first.
    Container,
    /// Like `Container`, but records the node of the new exec for later requests.
    NewExec,
    /// The node on which exec `{id}` was created.
    Exec,
}

pub(super) struct Router<B> {
    routes: Vec<Route<B>>,
    /// Applied to the routes added next.
    place: Place,
}

struct Route<B> {
    method: Method,
    pattern: &'static str,
    parts: Vec<Part>,
    place: Place,
    handler: Handler<B>,
}

/// A matched route.
pub(super) struct Found<B> {
    pub(super) handler: Handler<B>,
    pub(super) pattern: &'static str,
    pub(super) params: Params,
    pub(super) place: Place,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Literal(&'static str),
    One(&'static str),
    Rest(&'static str),
}

impl<B> Router<B> {
    pub(super) fn new() -> Self {
        Self {
            routes: Vec::new(),
            place: Place::Here,
        }
    }

    /// Adds routes that are handled at `place`. The default for other routes is `Here`.
    pub(super) fn at(&mut self, place: Place, add: impl FnOnce(&mut Self)) {
        let before = std::mem::replace(&mut self.place, place);
        add(self);
        self.place = before;
    }

    pub(super) fn get<F, A>(&mut self, pattern: &'static str, handler: F)
    where
        F: Fn(Call<B>) -> A + Send + Sync + 'static,
        A: Future<Output = Result<Reply>> + Send + 'static,
    {
        self.add(Method::GET, pattern, handler);
    }

    pub(super) fn post<F, A>(&mut self, pattern: &'static str, handler: F)
    where
        F: Fn(Call<B>) -> A + Send + Sync + 'static,
        A: Future<Output = Result<Reply>> + Send + 'static,
    {
        self.add(Method::POST, pattern, handler);
    }

    pub(super) fn delete<F, A>(&mut self, pattern: &'static str, handler: F)
    where
        F: Fn(Call<B>) -> A + Send + Sync + 'static,
        A: Future<Output = Result<Reply>> + Send + 'static,
    {
        self.add(Method::DELETE, pattern, handler);
    }

    pub(super) fn add<F, A>(&mut self, method: Method, pattern: &'static str, handler: F)
    where
        F: Fn(Call<B>) -> A + Send + Sync + 'static,
        A: Future<Output = Result<Reply>> + Send + 'static,
    {
        let handler: Handler<B> = Arc::new(move |call| Box::pin(handler(call)));
        self.routes.push(Route {
            method,
            pattern,
            parts: parts(pattern),
            place: self.place,
            handler,
        });
    }

    /// Finds the route for `path`, which has no version prefix and is still percent-encoded.
    pub(super) fn find(&self, method: &Method, path: &str) -> Option<Found<B>> {
        let segments: Vec<String> = path
            .split('/')
            .filter(|segment| !segment.is_empty())
            .take(SEGMENTS_MAX)
            .map(super::query::decode_path)
            .collect();
        self.routes
            .iter()
            .filter(|route| route.method == *method)
            .filter_map(|route| matches(&route.parts, &segments).map(|params| (route, params)))
            .max_by_key(|(route, _)| {
                route
                    .parts
                    .iter()
                    .filter(|part| matches!(part, Part::Literal(_)))
                    .count()
            })
            .map(|(route, params)| Found {
                handler: route.handler.clone(),
                pattern: route.pattern,
                params,
                place: route.place,
            })
    }
}

fn parts(pattern: &'static str) -> Vec<Part> {
    let part = |segment: &'static str| match segment
        .strip_prefix('{')
        .and_then(|inner| inner.strip_suffix('}'))
    {
        Some(inner) => match inner.strip_suffix("...") {
            Some(name) => Part::Rest(name),
            None => Part::One(inner),
        },
        None => Part::Literal(segment),
    };
    pattern
        .split('/')
        .filter(|segment| !segment.is_empty())
        .map(part)
        .collect()
}

fn matches(parts: &[Part], segments: &[String]) -> Option<Params> {
    let Some((first, parts_left)) = parts.split_first() else {
        return segments.is_empty().then(Params::new);
    };
    let (segment, segments_left) = segments.split_first()?;
    match *first {
        Part::Literal(literal) => {
            if literal != segment {
                return None;
            }
            matches(parts_left, segments_left)
        }
        Part::One(name) => {
            let mut params = matches(parts_left, segments_left)?;
            params.push((name, segment.clone()));
            Some(params)
        }
        // A `Rest` is followed by literals only, so its length is known.
        Part::Rest(name) => {
            let length = segments
                .len()
                .checked_sub(parts_left.len())
                .filter(|n| *n > 0)?;
            let (taken, left) = segments.split_at_checked(length)?;
            let mut params = matches(parts_left, left)?;
            params.push((name, taken.join("/")));
            Some(params)
        }
    }
}

#[cfg(test)]
impl<B> Router<B> {
    /// Lists the routes as `METHOD /path`, without the names of parameters.
    pub(super) fn patterns(&self) -> impl Iterator<Item = String> {
        self.routes.iter().map(|route| {
            let parts = route.parts.iter().map(|part| match part {
                Part::Literal(literal) => literal,
                Part::One(_) => "*",
                Part::Rest(_) => "**",
            });
            format!("{} /{}", route.method, parts.collect::<Vec<_>>().join("/"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(pattern: &'static str, path: &str) -> Option<Params> {
        let segments: Vec<String> = path
            .split('/')
            .filter(|s| !s.is_empty())
            .map(crate::api::query::decode_path)
            .collect();
        matches(&parts(pattern), &segments)
    }

    #[test]
    fn one_segment() {
        assert_eq!(
            found("/containers/{id}/json", "/containers/a%2Fb/json"),
            Some(vec![("id", "a/b".into())])
        );
        assert_eq!(found("/containers/{id}/json", "/containers/a/b/json"), None);
        assert_eq!(found("/containers/json", "/containers/json"), Some(vec![]));
        assert_eq!(found("/containers/json", "/containers"), None);
    }

    #[test]
    fn image_names_have_slashes() {
        assert_eq!(
            found(
                "/images/{name...}/json",
                "/images/localhost:5000/a/b:1/json"
            ),
            Some(vec![("name", "localhost:5000/a/b:1".into())])
        );
        assert_eq!(found("/images/{name...}/json", "/images/json"), None);
        assert_eq!(
            found("/images/{name...}", "/images/a/b"),
            Some(vec![("name", "a/b".into())])
        );
        assert_eq!(found("/images/{name...}", "/images"), None);
    }
}

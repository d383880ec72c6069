//! Where a project has come from, and how to tell it from another application of the same name.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What the fleet knows of a project that has services or data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ProjectOrigin {
    pub name: String,
    /// Where it was on the computer that last deployed it. Empty if that is not known.
    pub directory: String,
    pub services: ProjectServices,
    /// `services` has only those with data.
    pub is_partial: bool,
}

/// The repository of each service's image, by the service's name within its project.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProjectServices {
    repositories: BTreeMap<String, String>,
}

impl ProjectServices {
    pub fn is_empty(&self) -> bool {
        self.repositories.is_empty()
    }

    /// Adds a service. Neither the project's name nor the image's version is kept, so that a renamed
    /// or a newer checkout has the same entry.
    pub fn add(&mut self, project: &str, service: &str, image: &str) {
        let service = service.replace('.', "-");
        let repository = repository(image);
        let is_built =
            repository.replace('.', "-") == format!("{project}-{service}").to_lowercase();
        let repository = if is_built || repository.is_empty() {
            format!("build of {service}")
        } else {
            repository.to_owned()
        };
        self.repositories.insert(service, repository);
    }

    pub fn shares_a_name_with(&self, other: &Self) -> bool {
        let mut names = self.repositories.keys();
        names.any(|name| other.repositories.contains_key(name))
    }

    /// Returns each service's name and each repository once, marked with whether it is a repository.
    fn traits(&self) -> BTreeSet<(bool, &str)> {
        let entries = self.repositories.iter();
        entries
            .flat_map(|(name, repository)| [(false, name.as_str()), (true, repository.as_str())])
            .collect()
    }
}

impl ProjectOrigin {
    /// Returns true unless the services and images differ for the most part.
    pub fn resembles(&self, other: &ProjectServices) -> bool {
        let recorded = self.services.traits();
        let other = other.traits();
        let shared = recorded.intersection(&other).count();
        if self.is_partial {
            return 2 * shared > recorded.len();
        }
        let larger = recorded.len().max(other.len());
        // A project of one service may gain a second one, or lose it again.
        let is_contained = shared == recorded.len().min(other.len());
        2 * shared > larger || is_contained && 2 * shared == larger
    }
}

/// Returns an image's name without its tag and its digest.
pub fn repository(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or_default();
    match name.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each service is `NAME=IMAGE`.
    fn services(project: &str, list: &str) -> ProjectServices {
        let mut services = ProjectServices::default();
        for (name, image) in list.split(' ').filter_map(|entry| entry.split_once('=')) {
            services.add(project, name, image);
        }
        services
    }

    #[test]
    fn a_later_checkout_resembles_its_project_and_another_application_does_not() {
        for (recorded, other, is_partial, resembles) in [
            (
                "web=nginx:1 db=postgres:17",
                "web=nginx:2 db=postgres:18",
                false,
                true,
            ),
            (
                "web=nginx db=postgres",
                "web=caddy db=postgres",
                false,
                true,
            ),
            ("web=nginx", "web=nginx db=postgres", false, true),
            ("web=shop-web", "web=", false, true),
            (
                "web=nginx db=postgres",
                "toy=python db=postgres",
                false,
                false,
            ),
            ("db=busybox", "toy=busybox", false, false),
            ("a=a b=b db=postgres", "db=postgres", false, false),
            ("db=postgres", "a=a b=b db=postgres", true, true),
            ("db=postgres", "db=redis", true, false),
        ] {
            let origin = ProjectOrigin {
                services: services("shop", recorded),
                is_partial,
                ..ProjectOrigin::default()
            };
            let found = origin.resembles(&services("store", other));
            assert_eq!(found, resembles, "{recorded} and {other}");
        }
    }
}

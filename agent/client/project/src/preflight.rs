//! Checks that a bundle can be deployed to a new swarm, where nobody will be there to see it fail.

use skep_bundle::passphrase;
use skep_bundle::stack_file::{StackFile, check_name};
use skep_compose::Specs;
use skep_console::exit::{CliResult, Exit};
use skep_control::stack::{Rehearsal, escape_templates};
use skep_images::Digest;
use skep_images::bundle::Bundle;
use skep_model::FileKind;
use skep_model::stack::StackDeploy;
use std::path::Path;

/// Checks the bundle's content, its stack and its secrets. `name` is the stack's name, and `others`
/// are the bundles that the swarm also gets.
pub fn check(
    bundle: &Bundle,
    name: &str,
    passphrase: Option<&str>,
    others: &[Digest],
) -> CliResult {
    check_name(name)?;
    if bundle.base()?.is_some_and(|base| !others.contains(&base)) {
        return Err(Exit::failure(
            "it is a delta, and a new swarm lacks its base: create it without --base",
        ));
    }
    let specs = StackFile::parse(bundle.stack()?)?.specs(name)?;
    crate::check::offline(specs.clone())?;
    if let Some(secret) = specs
        .files
        .iter()
        .find(|file| file.kind != FileKind::Config)
    {
        match (bundle.secrets()?, passphrase) {
            (Some(encrypted), Some(passphrase)) => {
                passphrase::Passphrase::new(passphrase.as_bytes()).decrypt(encrypted)?;
            }
            (Some(_), None) => {
                return Err(Exit::failure(
                    "its secrets are encrypted: give their passphrase with --passphrase-file to \
                     \"fleet init\", which writes the file bundle-passphrase",
                ));
            }
            (None, _) => {
                return Err(Exit::failure(format!(
                    "it lacks the secret {}: create it with --with-secrets",
                    secret.spec.name
                )));
            }
        }
    }
    Ok(bundle.verify(&mut |_| {})?)
}

/// Runs the leader's checks on a founder's bundles, in the order in which it deploys them.
pub fn rehearse<'a>(bundles: impl Iterator<Item = (&'a Path, &'a Bundle)>) -> CliResult {
    let mut swarm =
        Rehearsal::new(skep_base::provision::FLEET_POOL).map_err(|error| error.to_string())?;
    for (path, bundle) in bundles {
        let file = StackFile::parse(bundle.stack()?)?;
        let stack = file.name(path, None)?;
        let deploy = for_rehearsal(&stack, file.specs(&stack)?);
        swarm.deploy(deploy).map_err(|error| {
            format!(
                "{}: a new swarm would refuse it: {error}: correct the stack, or deploy it once \
                 the fleet runs",
                path.display()
            )
        })?;
    }
    Ok(())
}

/// Returns the deploy of a bundle's specs, with some content for each secret.
pub fn for_rehearsal(stack: &str, mut specs: Specs) -> StackDeploy {
    let mut deploy = StackDeploy::default();
    stack.clone_into(&mut deploy.stack);
    // The warnings are printed elsewhere.
    for spec in &mut specs.services {
        escape_templates(spec);
    }
    for mut file in specs.files {
        if file.kind == FileKind::Secret {
            file.spec.data = b"sealed".into();
        }
        deploy.files.push((file.kind, file.spec));
    }
    deploy.networks = specs.networks;
    deploy.services = specs.services;
    deploy.options.rotate = true;
    deploy.options.prune = true;
    deploy
}

//! Reads the modules of crates, and resolves their names through `use`, renames and globs.

use super::macros::Macros;
use super::signatures::{has_attribute, is_hidden, is_public, is_test_only};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use syn::{Attribute, Item, ItemImpl, ItemUse, UseTree, Visibility};

/// A module and a function may share a name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Namespace {
    Type,
    Value,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Module(String),
    /// An index into `Workspace::items`.
    Item(usize),
    /// A path that leads out of the parsed crates.
    Foreign(String),
}

/// What a name means in one module.
#[derive(Clone)]
pub(super) struct Binding {
    pub(super) target: Target,
    pub(super) reach: Reach,
}

#[derive(Clone, Copy)]
pub(super) struct Reach {
    is_public: bool,
    is_private: bool,
    is_hidden: bool,
    pub(super) is_deprecated: bool,
}

impl Reach {
    fn of(visibility: &Visibility, attributes: &[Attribute]) -> Self {
        Self {
            is_public: is_public(visibility),
            is_private: matches!(visibility, Visibility::Inherited),
            is_hidden: is_hidden(attributes),
            is_deprecated: has_attribute(attributes, "deprecated"),
        }
    }

    fn through(self, import: Self) -> Self {
        Self {
            is_public: self.is_public && import.is_public,
            is_private: import.is_private,
            is_hidden: self.is_hidden || import.is_hidden,
            is_deprecated: self.is_deprecated || import.is_deprecated,
        }
    }

    /// The promise of stability excludes hidden items, except the deprecated aliases.
    pub(super) fn is_promised(self) -> bool {
        self.is_public && (!self.is_hidden || self.is_deprecated)
    }
}

type Scope = BTreeMap<(String, Namespace), Binding>;

struct Import {
    module: String,
    path: Vec<String>,
    /// A glob has none.
    name: Option<String>,
    reach: Reach,
}

pub(super) struct Impl {
    pub(super) module: String,
    pub(super) block: ItemImpl,
}

#[derive(Default)]
pub(super) struct Workspace {
    /// The names in each module, by the module's full path.
    pub(super) scopes: BTreeMap<String, Scope>,
    pub(super) items: Vec<Item>,
    pub(super) impls: Vec<Impl>,
    imports: Vec<Import>,
    macros: Macros,
    /// Calls wait here with their modules, because a later file may define their macro.
    macro_calls: Vec<(String, syn::Macro)>,
}

pub(super) fn parse(file: &Path) -> Vec<Item> {
    let shown = file.display();
    let text = std::fs::read_to_string(file).unwrap_or_else(|error| panic!("{shown}: {error}"));
    syn::parse_file(&text)
        .unwrap_or_else(|error| panic!("{shown}: {error}"))
        .items
}

impl Workspace {
    /// Adds a module, and its submodules, whose files are in `dir`.
    pub(super) fn add_module(&mut self, module: &str, items: Vec<Item>, dir: &Path) {
        self.scopes.entry(module.to_owned()).or_default();
        for item in items {
            match item {
                Item::Mod(child) if !is_test_only(&child.attrs) => {
                    self.add_child(module, child, dir)
                }
                Item::Use(import) if !is_test_only(&import.attrs) => {
                    self.add_import(module, &import, &import.tree, Vec::new());
                }
                Item::Impl(block) if !is_test_only(&block.attrs) && !is_hidden(&block.attrs) => {
                    self.impls.push(Impl {
                        module: module.to_owned(),
                        block,
                    });
                }
                Item::Macro(definition) if definition.ident.is_some() => {
                    self.macros.define(&definition)
                }
                Item::Macro(call) => self.macro_calls.push((module.to_owned(), call.mac)),
                other => self.add_item(module, other),
            }
        }
    }

    fn add_child(&mut self, parent: &str, child: syn::ItemMod, dir: &Path) {
        let name = child.ident.to_string();
        let module = format!("{parent}::{name}");
        let dir = dir.join(&name);
        let items = match child.content {
            Some((_, items)) => items,
            None if dir.join("mod.rs").exists() => parse(&dir.join("mod.rs")),
            None => parse(&dir.with_extension("rs")),
        };
        self.add_module(&module, items, &dir);
        let target = Target::Module(module);
        let reach = Reach::of(&child.vis, &child.attrs);
        self.bind(parent, (name, Namespace::Type), Binding { target, reach });
    }

    fn add_item(&mut self, module: &str, item: Item) {
        let (name, visibility, attributes, namespace) = match &item {
            Item::Const(item) => (&item.ident, &item.vis, &item.attrs, Namespace::Value),
            Item::Static(item) => (&item.ident, &item.vis, &item.attrs, Namespace::Value),
            Item::Fn(item) => (&item.sig.ident, &item.vis, &item.attrs, Namespace::Value),
            Item::Struct(item) => (&item.ident, &item.vis, &item.attrs, Namespace::Type),
            Item::Enum(item) => (&item.ident, &item.vis, &item.attrs, Namespace::Type),
            Item::Union(item) => (&item.ident, &item.vis, &item.attrs, Namespace::Type),
            Item::Trait(item) => (&item.ident, &item.vis, &item.attrs, Namespace::Type),
            Item::Type(item) => (&item.ident, &item.vis, &item.attrs, Namespace::Type),
            _ => return,
        };
        if !is_test_only(attributes) {
            let target = Target::Item(self.items.len());
            let reach = Reach::of(visibility, attributes);
            self.bind(
                module,
                (name.to_string(), namespace),
                Binding { target, reach },
            );
            self.items.push(item);
        }
    }

    fn add_import(
        &mut self,
        module: &str,
        import: &ItemUse,
        tree: &UseTree,
        mut path: Vec<String>,
    ) {
        let mut append = |segment: &syn::Ident| {
            if segment != "self" {
                path.push(segment.to_string());
            }
        };
        let name = match tree {
            UseTree::Path(step) => {
                append(&step.ident);
                return self.add_import(module, import, &step.tree, path);
            }
            UseTree::Group(group) => {
                for branch in &group.items {
                    self.add_import(module, import, branch, path.clone());
                }
                return;
            }
            UseTree::Name(leaf) => {
                append(&leaf.ident);
                path.last().cloned()
            }
            UseTree::Rename(leaf) => {
                append(&leaf.ident);
                Some(leaf.rename.to_string())
            }
            UseTree::Glob(_) => None,
        };
        let reach = Reach::of(&import.vis, &import.attrs);
        self.imports.push(Import {
            module: module.to_owned(),
            path,
            name,
            reach,
        });
    }

    /// Returns false if the module already has that name. Of two globs that bring one item, the
    /// public one counts.
    fn bind(&mut self, module: &str, name: (String, Namespace), binding: Binding) -> bool {
        let scope = self.scopes.get_mut(module).expect("the module was added");
        let is_new = scope.get(&name).is_none_or(|known| {
            known.target == binding.target
                && binding.reach.is_promised()
                && !known.reach.is_promised()
        });
        if is_new {
            scope.insert(name, binding);
        }
        is_new
    }

    /// Expands the macros and binds the imports. Call it after the last crate is added.
    pub(super) fn resolve_imports(&mut self) {
        for (module, call) in std::mem::take(&mut self.macro_calls) {
            self.add_module(&module, self.macros.expand_items(&call), Path::new(""));
        }
        for found in &mut self.impls {
            self.macros.expand_members(&mut found.block);
        }
        let imports = std::mem::take(&mut self.imports);
        let named: BTreeSet<(&String, &String)> = imports
            .iter()
            .filter_map(|import| Some((&import.module, import.name.as_ref()?)))
            .collect();
        // An import may depend on another, so this repeats until it finds no more.
        let mut has_grown = true;
        while std::mem::take(&mut has_grown) {
            for import in &imports {
                for ((name, namespace), mut binding) in self.imported_by(import) {
                    // A named import shadows what a glob brings, even before it is resolved.
                    if import.name.is_none() && named.contains(&(&import.module, &name)) {
                        continue;
                    }
                    binding.reach = binding.reach.through(import.reach);
                    has_grown |= self.bind(&import.module, (name, namespace), binding);
                }
            }
        }
        for import in imports {
            if import.reach.is_public && self.imported_by(&import).is_empty() {
                let path = import.path.join("::");
                let name = import.name.unwrap_or_else(|| format!("{{{path}::*}}"));
                let binding = Binding {
                    target: Target::Foreign(path),
                    reach: import.reach,
                };
                self.bind(&import.module, (name, Namespace::Type), binding);
            }
        }
    }

    fn imported_by(&self, import: &Import) -> Scope {
        if let Some(name) = &import.name {
            let find = |namespace| {
                let binding = self.find(&import.module, &import.path, namespace)?;
                Some(((name.clone(), namespace), binding.clone()))
            };
            return [Namespace::Type, Namespace::Value]
                .into_iter()
                .filter_map(find)
                .collect();
        }
        let Some(source) = self.find_module(&import.module, &import.path) else {
            return Scope::new();
        };
        let is_inside = import.module.starts_with(&format!("{source}::"));
        let mut scope = self.scopes[source].clone();
        scope.retain(|_, binding| is_inside || !binding.reach.is_private);
        scope
    }

    /// Returns what `path` means in `module`.
    pub(super) fn find(
        &self,
        module: &str,
        path: &[String],
        namespace: Namespace,
    ) -> Option<&Binding> {
        let (name, parents) = path.split_last()?;
        self.scopes[self.find_module(module, parents)?].get(&(name.clone(), namespace))
    }

    fn find_module<'a>(&'a self, mut module: &'a str, path: &'a [String]) -> Option<&'a str> {
        for segment in path {
            module = match segment.as_str() {
                "crate" => module.split("::").next()?,
                "super" => module.rsplit_once("::").map(|(parent, _)| parent)?,
                other_crate if self.scopes.contains_key(other_crate) => other_crate,
                _ => match &self.scopes[module]
                    .get(&(segment.clone(), Namespace::Type))?
                    .target
                {
                    Target::Module(child) => child,
                    _ => return None,
                },
            };
        }
        Some(module)
    }
}

//! Makes one tree of a project's files, and of those that they name with `extends` and `include`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use crate::error::{Problem, Report};
use crate::field::Field;
use crate::interpolate::{self, Variables};
use crate::node::{Node, Origin, Value};
use crate::{discover, keys, merge, paths, yaml};

/// How long a chain of `extends` or of `include` may be. This also ends a cycle.
const MAX_CHAIN: usize = 16;

pub(crate) struct Assembler<'a> {
    pub working_directory: &'a Path,
    pub report: &'a Report,
}

/// Files that are merged, and what they have in common.
pub(crate) struct Files<'a> {
    pub paths: &'a [PathBuf],
    pub directory: &'a Path,
    pub variables: Rc<Variables>,
    /// The `include` or `extends` that names them.
    pub named_by: Option<&'a Node>,
}

impl Assembler<'_> {
    /// `depth` is the number of `include`s that lead to the files.
    pub fn tree(&self, files: &Files<'_>, depth: usize) -> Result<Node, Problem> {
        let mut documents = self.documents(files)?;
        for document in &mut documents {
            self.extend_services(document)?;
            self.include(document, depth)?;
        }
        merged(documents, files)
    }

    fn documents(&self, files: &Files<'_>) -> Result<Vec<Node>, Problem> {
        let mut documents = Vec::new();
        for path in files.paths {
            let text = paths::read(path, self.report).map_err(|message| files.problem(message))?;
            let name = paths::short_name(path, self.working_directory);
            let origin = Origin { name, directory: files.directory.to_owned(), variables: files.variables.clone() };
            documents.extend(yaml::parse(&text, &Rc::new(origin), self.report)?);
        }
        for document in &mut documents {
            interpolate::tree(document, self.report);
            let before = document.bytes();
            merge::unify(document);
            self.report.spend(document.bytes().saturating_sub(before)).map_err(|message| document.problem(message))?;
        }
        Ok(documents)
    }

    fn extend_services(&self, document: &mut Node) -> Result<(), Problem> {
        let mut extended = BTreeMap::new();
        if let Some(Value::Map(services)) = document.get("services").map(|node| &node.value) {
            for (name, service) in services.iter().filter(|(_, service)| service.get("extends").is_some()) {
                extended.insert(name.clone(), self.extended(document, name, service, 0)?);
            }
        }
        if let Some(services) = document.get_mut("services").and_then(Node::map_mut) {
            services.extend(extended);
        }
        Ok(())
    }

    /// A service of `document`, merged into the one that it extends.
    fn extended(&self, document: &Node, name: &str, service: &Node, depth: usize) -> Result<Node, Problem> {
        self.report.spend(service.bytes()).map_err(|message| service.problem(message))?;
        let mut service = service.clone();
        let Some(node) = service.map_mut().and_then(|map| map.remove("extends")) else { return Ok(service) };
        let extends = Field::new(&node, format!("services.{name}.extends"), self.report);
        if depth == MAX_CHAIN {
            return Err(extends.problem(format!("it is in a cycle, or in a chain of more than {MAX_CHAIN}")));
        }
        keys::check(&extends, "services.*.extends", keys::Use::Used);
        let base_name = node.get("service").unwrap_or(&node).text();
        let base_name = base_name.ok_or_else(|| extends.problem("expected a service, or a mapping with `service`"))?;
        let other;
        let document = match extends.get("file").and_then(|file| file.host_path()) {
            Some(path) => {
                let (directory, variables) = (paths::parent(&path), node.origin.variables.clone());
                let files = Files { paths: &[path], directory: &directory, variables, named_by: Some(&node) };
                other = merged(self.documents(&files)?, &files)?;
                &other
            }
            None => document,
        };
        let base = document.get("services").and_then(|services| services.get(base_name));
        let base =
            base.ok_or_else(|| extends.problem(format!("{} has no service `{base_name}`", document.origin.name)))?;
        let mut base = self.extended(document, base_name, base, depth + 1)?;
        merge::prune(&mut base);
        let place = Node { tag: service.tag, ..service.with(Value::Null) };
        service.tag = base.tag;
        merge::merge(&mut base, service, &["services", name]);
        Ok(Node { value: base.value, ..place })
    }

    /// Puts the services and resources of the included projects under those of the document.
    fn include(&self, document: &mut Node, depth: usize) -> Result<(), Problem> {
        let Some(node) = document.map_mut().and_then(|map| map.remove("include")) else { return Ok(()) };
        let include = Field::new(&node, "include".to_owned(), self.report);
        if depth == MAX_CHAIN {
            return Err(include.problem(format!("it is in a cycle, or in a chain of more than {MAX_CHAIN}")));
        }
        keys::check(&include, "include", keys::Use::Used);
        let mut all = document.with(Value::Map(BTreeMap::new()));
        for entry in include.items() {
            let mut tree = self.included(&entry, depth)?;
            if let Some(settings) = tree.get("x-lockstep") {
                return Err(settings.problem("x-lockstep: an included file has no defaults; move them to its services"));
            }
            tree.map_mut().and_then(|map| map.remove("name"));
            check_distinct(&all, &tree)?;
            merge::merge(&mut all, tree, &[]);
        }
        merge::merge(&mut all, document.clone(), &[]);
        *document = all;
        Ok(())
    }

    fn included(&self, entry: &Field<'_>, depth: usize) -> Result<Node, Problem> {
        let host_paths = |field: Field<'_>| match field.node.text() {
            Some(_) => Vec::from_iter(field.host_path()),
            None => field.items().filter_map(|item| item.host_path()).collect(),
        };
        let path = if entry.is_map() { entry.get("path") } else { Some(entry.clone()) };
        let files = path.map(host_paths).unwrap_or_default();
        let first = files.first().ok_or_else(|| entry.problem("expected a file, or a mapping with `path`"))?;
        let directory = entry.get("project_directory").and_then(|field| field.host_path());
        let directory = directory.unwrap_or_else(|| paths::parent(first));
        let env_files =
            entry.get("env_file").map_or_else(|| discover::default_env_file(&directory, self.report), host_paths);
        let outer = &entry.node.origin.variables;
        entry.spend(outer.iter().map(|(name, value)| name.len() + value.len() + 64).sum());
        let mut variables = Variables::clone(outer);
        discover::add_variables(&env_files, self.working_directory, &mut variables, self.report)?;
        let files =
            Files { paths: &files, directory: &directory, variables: variables.into(), named_by: Some(entry.node) };
        self.tree(&files, depth + 1)
    }
}

impl Files<'_> {
    fn problem(&self, message: String) -> Problem {
        self.named_by.map_or_else(|| Problem::new(None, &message), |node| node.problem(&message))
    }
}

/// Two included projects must not be mixed in one service. Both may include the same file, though.
fn check_distinct(earlier: &Node, later: &Node) -> Result<(), Problem> {
    let Some(Value::Map(services)) = later.get("services").map(|node| &node.value) else { return Ok(()) };
    for (name, service) in services {
        if let Some(other) = earlier.get("services").and_then(|services| services.get(name))
            && other.origin.name != service.origin.name
        {
            let file = &other.origin.name;
            return Err(service.problem(format!("services.{name}: the included {file} has it too; rename one")));
        }
    }
    Ok(())
}

fn merged(documents: Vec<Node>, files: &Files<'_>) -> Result<Node, Problem> {
    let mut documents = documents.into_iter();
    let mut tree = documents.next().ok_or_else(|| files.problem(format!("{} is empty", files.paths[0].display())))?;
    documents.for_each(|document| merge::merge(&mut tree, document, &[]));
    merge::prune(&mut tree);
    Ok(tree)
}

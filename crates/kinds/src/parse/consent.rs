// SPDX-License-Identifier: Apache-2.0
//! Withdraws the consent to other namespaces that a defect would widen. A selector without its labels matches every
//! namespace, and a grant without its name covers every object.

use std::any::Any;
use std::collections::BTreeSet;

use crate::defect::Defect;
use crate::{Gateway, Listener, ListenerSet, ReferenceGrant, RouteNamespaces};

/// The paths of an object's defects.
struct DefectPaths<'d>(BTreeSet<&'d str>);

impl DefectPaths<'_> {
    fn any_starts_with(&self, prefix: &str) -> bool {
        let next = self.0.range(prefix..).next();
        next.is_some_and(|path| path.starts_with(prefix))
    }

    fn check_selector(&self, namespaces: &mut Option<RouteNamespaces>, at: &str) {
        if let Some(namespaces) = namespaces
            && self.any_starts_with(&format!("{at}.namespaces."))
        {
            namespaces.selector = None;
        }
    }

    fn check_listeners(&self, listeners: &mut [Listener]) {
        for (position, listener) in listeners.iter_mut().enumerate() {
            if let Some(allowed) = &mut listener.allowed_routes {
                self.check_selector(
                    &mut allowed.namespaces,
                    &format!("spec.listeners[{position}].allowedRoutes"),
                );
            }
        }
    }
}

pub(super) fn withdraw_mistaken(object: &mut dyn Any, defects: &[Defect]) {
    let paths = DefectPaths(defects.iter().map(|defect| defect.field.as_str()).collect());

    if let Some(gateway) = object.downcast_mut::<Gateway>() {
        paths.check_listeners(&mut gateway.spec.listeners);
        if let Some(allowed) = &mut gateway.spec.allowed_listeners {
            paths.check_selector(&mut allowed.namespaces, "spec.allowedListeners");
        }
    } else if let Some(set) = object.downcast_mut::<ListenerSet>() {
        paths.check_listeners(&mut set.spec.listeners);
    } else if let Some(grant) = object.downcast_mut::<ReferenceGrant>() {
        let is_misplaced = paths.any_starts_with("spec.name");
        for (position, target) in grant.spec.to.iter_mut().enumerate() {
            // No object has an empty name.
            if is_misplaced || paths.any_starts_with(&format!("spec.to[{position}].")) {
                target.name.get_or_insert_default();
            }
        }
    }
}

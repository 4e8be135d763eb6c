"""Plug-ins: classes that users add to Fluffle. This package finds plug-ins by name, in installed
packages and in files.
"""

#: Fluffle's own plug-ins, by kind. Each key is a group of entry points, in which packages offer
#: plug-ins of this kind. Each value is ``module:mapping``. ``fluffle/__init__.py`` fills this dict,
#: because ``plugins`` must not name the folders that import ``plugins``.
OWN: dict[str, str] = {}

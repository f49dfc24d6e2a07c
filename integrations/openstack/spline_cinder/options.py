"""The settings of a back end in cinder.conf."""

from oslo_config import cfg

OPTIONS = [
    cfg.ListOpt("spline_api_urls", help="URLs of spline-api. If one fails, the next is used."),
    cfg.StrOpt("spline_token", secret=True, help="A token with the role operator."),
    cfg.StrOpt("spline_ca_file", help="Certificates that the API's is checked against."),
    cfg.StrOpt("spline_prefix", default="cinder/", help="The names of volumes begin with this."),
    cfg.ListOpt("spline_pools", default=[], help="The pools to use; by default all."),
    cfg.ListOpt("spline_networks", help="Networks from which hosts may connect to the portals."),
]
REQUIRED = ("spline_api_urls", "spline_token", "spline_networks")

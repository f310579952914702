"""The program nginx, and a main file that runs the site in ``shop.conf`` as one process."""

import shutil

NGINX = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")
AROUND = """
daemon off; master_process off; user {user}; pid nginx.pid; error_log stderr notice;
events {{}}
http {{
    access_log off; gzip on; gzip_types *; gzip_proxied any;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    include shop.conf;
}}
"""

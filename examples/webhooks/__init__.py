"""A webhook service: tenants post events, and each of their endpoints gets them signed, in order, and with retries.

    export WEBHOOK_TOKENS=secret-token=acme WEBHOOK_HOSTS=localhost
    swimring dev examples.webhooks.services:services --http 8000 --web examples.webhooks.web:web
    uvicorn examples.webhooks.receiver:web --port 9000      # a tenant's server, which prints what it gets

    api() { curl -X $1 localhost:8000/v1/$2 -H 'Authorization: Bearer secret-token' ${3:+--json "$3"}; }
    api PUT endpoints/crm '{"url": "http://localhost:9000/crm", "secret": "the secret of the receiver"}'
    api POST events '{"kind": "order.paid", "data": {"order": 7}}'
    api GET endpoints/crm/attempts

    pytest examples/webhooks --swimring-seeds 100

`services.py` has the keys and the queue, `web.py` the routes, and `receiver.py` checks the signatures.
"""

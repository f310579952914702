"""A ticket shop whose purchases survive closed tabs, crashes, deploys and a bank that is down.

    python -m examples.shop             # the bank and three nodes; then open http://localhost:8000
    pytest examples/shop --swimring-seeds 100

`services.py` has the seats, the wallets and the workflow, `web.py` the routes, and `bank.py` stands for a card company.
"""

from django.db import models


class Order(models.Model):
    id = models.CharField(primary_key=True, max_length=20)
    user = models.ForeignKey("auth.User", on_delete=models.PROTECT)
    is_refunded = models.BooleanField(default=False)
